"""Strict JSON, which every parser accepts: NaN and infinities, which it cannot represent, are null."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any


def to_json_value(value: Any, keep_non_finite: bool = False) -> Any:
    """A copy of a value in the types of JSON, which shares no list or dictionary with it.

    Arrays and tensors become lists or numbers; keys and values of other types become text. NaN and infinities, which
    only Python's parser reads, become None unless `keep_non_finite`.
    """
    if isinstance(value, float):
        return float(value) if keep_non_finite or math.isfinite(value) else None
    if value is None or isinstance(value, (int, str)):
        return value
    if isinstance(value, Mapping):
        return {str(key): to_json_value(item, keep_non_finite) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [to_json_value(item, keep_non_finite) for item in value]
    if hasattr(value, "tolist"):
        return to_json_value(value.tolist(), keep_non_finite)
    return str(value)


def dumps(document: Mapping[str, Any]) -> str:
    """`document` as readable JSON: one line for each key, and one for each object in a list of objects."""
    lines = []
    for key, value in to_json_value(document).items():
        if isinstance(value, list) and value and all(isinstance(item, dict) for item in value):
            lines.append(f" {encode(key)}: [\n" + ",\n".join(f"  {encode(item)}" for item in value) + "\n ]")
        else:
            lines.append(f" {encode(key)}: {encode(value)}")
    text = "{\n" + ",\n".join(lines) + "\n}\n"
    return text.encode(errors="replace").decode()  # the name of a file need not be text


def encode(value: Any) -> str:
    return json.dumps(value, allow_nan=False, ensure_ascii=False)
