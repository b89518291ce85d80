"""Tells whether an identical experiment can go on in a folder of an earlier release, which has recorded less."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from nnlo.io_errors import stat_file


def describe_as_released(description: dict[str, Any]) -> dict[str, Any]:
    """The description that releases stored for a file of nn_distributed_training, of which they read less."""
    own = description["experiment"]
    if not own.get("time_in_name"):
        return description
    return {
        "experiment": {**_without(own, "time_in_name"), "solo": _without(own["solo"], "val_batch")},
        "runs": [_without(run, "data", "val_batch", "results") for run in description["runs"]],
    }


def _without(settings: Any, *names: str) -> Any:
    if not isinstance(settings, Mapping):
        return settings
    return {name: value for name, value in settings.items() if name not in names}


def is_any_newer(data_files: Iterable[str], results: Iterable[Path]) -> bool:
    """Whether a data file is newer than a result. Releases up to 0.12.0 kept no hash of files that a model names."""
    first_result = min((path.stat().st_mtime for path in results), default=math.inf)
    return any(status.st_mtime > first_result for file in data_files if (status := stat_file(file)))
