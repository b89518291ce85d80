"""Runs the commands for experiments, makes up results, and reads stored results and figures."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from nnlo.experiments.results import (
    RunResult,
)


def results(folder: Path) -> dict[str, list[dict[str, float]]]:
    """{run: its points without their seconds}."""
    (made,) = folder.iterdir()
    found = {}
    for path in sorted((made / "runs").glob("*.json")):
        points = json.loads(path.read_text())["points"]
        found[path.stem] = [{name: value for name, value in point.items() if name != "seconds"} for point in points]
    return found


def drive(driver: Any, capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str, str]:
    with pytest.raises(SystemExit) as ended:
        driver.main([str(word) for word in words])
    said = capsys.readouterr()
    return int(ended.value.code or 0), said.out, said.err


def result(name: str, values: Sequence[float], pace: float = 1.0, **more: Any) -> RunResult:
    points = [
        {"epoch": k / 2, "samples": 50 * k, "updates": k, "seconds": pace * k, "bytes": 1e6 * k, "val_acc": value}
        for k, value in enumerate(values, 1)
    ]
    known = {"name": name, "options": {}, "outcome": "done", "seconds": 1.0, "workers": 2, "epochs": []}
    return RunResult(**{**known, "points": points, **more})


def words(picture: Path) -> list[str]:
    """All texts in an .svg."""
    return re.findall(r"<text[^>]*>([^<]*)</text>", picture.read_text())
