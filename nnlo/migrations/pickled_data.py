"""Reads a `Data` that was pickled with 0.10.0 or earlier, which kept its file names under a private name."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def list_pickled_names(attributes: Mapping[str, Any]) -> list[str]:
    """The file names among the attributes of such a `Data`; empty for any other.

    Private names now belong to the user's subclass. So only the pair that those releases always set counts.
    """
    is_old = isinstance(attributes.get("_worker"), int)
    names = attributes.get("_file_names")
    return list(names) if is_old and isinstance(names, list) else []
