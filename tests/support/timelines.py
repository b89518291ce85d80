"""Reads the spans of a timeline, and checks their nesting."""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path
from typing import Any

Event = dict[str, Any]


def spans_in(path: Path) -> list[Event]:
    document = json.loads(path.read_text())
    for event in document["traceEvents"]:
        assert event["ph"] in "XM" and isinstance(event["name"], str)
        assert all(isinstance(event[key], int) for key in ("pid", "tid"))
        assert event["ts"] >= 0 and event.get("dur", 0) >= 0
    return [event for event in document["traceEvents"] if event["ph"] == "X"]


def by_row(spans: list[Event]) -> dict[tuple[int, int], list[tuple[int, int]]]:
    """Beginnings and ends, in nanoseconds, of the spans of each thread."""
    rows: dict[tuple[int, int], list[tuple[int, int]]] = defaultdict(list)
    for span in spans:
        began = round(1e3 * span["ts"])
        rows[span["pid"], span["tid"]].append((began, began + round(1e3 * span["dur"])))
    return rows


def assert_nested(spans: list[tuple[int, int]]) -> None:
    around: list[int] = []
    for began, ended in sorted(spans, key=lambda span: (span[0], -span[1])):
        while around and around[-1] <= began:
            around.pop()
        assert not around or ended <= around[-1]
        around.append(ended)
