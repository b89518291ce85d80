"""The cases of a body that has `pytest.mark.parametrize`, by names that are the same in pytest and on every rank."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import pytest


def list_cases(body: Callable[..., None]) -> dict[str, dict[str, Any]]:
    """The keyword arguments of each case, by a name such as `body_resuming[local-12]`."""
    marks = [mark for mark in getattr(body, "pytestmark", []) if mark.name not in ("sampled", "sweep")]
    if not marks:
        return {body.__name__: {}}
    cases = {}
    for rows in itertools.product(*map(_list_rows, reversed(marks))):
        name = f"{body.__name__}[{'-'.join(label for label, _ in rows)}]"
        assert name not in cases, f"two cases are named {name}: give ids=[...]"
        cases[name] = {key: value for _, arguments in rows for key, value in arguments.items()}
    return cases


def read_most_cases(body: Callable[..., None]) -> int | None:
    """The number in the body's mark `sampled`, which counts its cases in all jobs together; 0 for a `sweep`."""
    marks = {mark.name: mark for mark in getattr(body, "pytestmark", [])}
    if "sweep" in marks:
        return 0
    return marks["sampled"].args[0] if "sampled" in marks else None


def _list_rows(mark: pytest.Mark) -> list[tuple[str, dict[str, Any]]]:
    assert mark.name == "parametrize", f"the mark {mark.name} has no effect on a body"
    names, rows = mark.args
    labels = mark.kwargs.get("ids") or [_describe(row) for row in rows]
    if isinstance(names, str):
        arguments = [{names: row} for row in rows]
    else:
        arguments = [dict(zip(names, row, strict=True)) for row in rows]
    return list(zip(labels, arguments, strict=True))


def _describe(value: Any) -> str:
    """Unlike `repr`, the text holds no address."""
    if isinstance(value, dict):
        return ",".join(f"{key}={_describe(item)}" for key, item in value.items()) or "defaults"
    if isinstance(value, tuple | list):
        return "-".join(map(_describe, value))
    if isinstance(value, str | int | float | None):
        return str(value)
    return getattr(value, "__name__", type(value).__name__)
