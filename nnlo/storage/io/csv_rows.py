"""The rows of all CSV files: numbers stay numbers, and no spreadsheet takes text for a formula."""

from __future__ import annotations

import csv
import io
import math
import re
from collections.abc import Iterable
from typing import Any

#: Text that gets an apostrophe in front. Text that has one there already gets another, so that it can be told apart.
_FORMULA = re.compile(r"'*(\s*[=+\-@]|[\t\r])")


def csv_row(values: Iterable[Any]) -> str:
    """A row with a newline at its end. It can be encoded as UTF-8, even if it has a file name that cannot.

    None and NaN are empty cells. Text that begins with =, +, - or @ gets an apostrophe in front.
    """
    text = io.StringIO()
    csv.writer(text, lineterminator="\r\n").writerow(map(_cell, values))  # so that cells with either are quoted
    return text.getvalue().removesuffix("\r\n").encode(errors="backslashreplace").decode() + "\n"


def _cell(value: Any) -> Any:
    if isinstance(value, float) and math.isnan(value):
        return None
    return f"'{value}" if isinstance(value, str) and _FORMULA.match(value) else value
