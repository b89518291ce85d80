"""Finds the data that a file of nn_distributed_training names: MNIST, or a floor plan with waypoints."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from nnlo.data.prepare import mnist, prepare, prepared
from nnlo.errors import OptionsError

PLAN_FILE = "floor_img.png"
#: The `data_dir` that stands for a generated plan.
GENERATED = "generated"
#: The size of the published plan, to which the ranges and the model's scale in their files belong, and its robots.
_PUBLISHED_PLAN = {"width": 2167, "height": 1608, "rooms": 8}
_PUBLISHED_ROBOTS = 7
_PUBLISHED_WAYPOINTS = 80


def require_mnist(data_dir: Path) -> None:
    """Prepare MNIST from its four files in `data_dir` or in its MNIST/raw, unless GetData has done so.

    Raises:
        OptionsError: If there are neither these files nor a prepared MNIST.
        DataError: If the files are not MNIST's.
    """
    folders = (data_dir / "MNIST" / "raw", data_dir)
    source = next((folder for folder in folders if any(folder.glob("*-ubyte*"))), None)
    if prepared("mnist") is None:
        if source is None:
            fix = "put its four files there or into MNIST/raw below it, or run GetData mnist"
            raise OptionsError(f"MNIST is not in {data_dir}: {fix}")
        prepare("mnist", source=source)
    elif source is not None:
        mnist.load(source)  # other data sets have files of the same names


def locate_plan(data_dir: Path, waypoint_subdir: str | None, scans_per_waypoint: Any) -> dict[str, Any]:
    """The settings of `lidar` for the plan and the paths; without a subfolder, scans are at random places.

    Raises:
        OptionsError: If the plan is missing.
    """
    route = {} if waypoint_subdir else {"route": "random"}
    if str(data_dir) == GENERATED:
        is_counted = waypoint_subdir and isinstance(scans_per_waypoint, int)
        scans = {"scans": scans_per_waypoint * _PUBLISHED_WAYPOINTS} if is_counted else {}
        return {**_PUBLISHED_PLAN, "robots": _PUBLISHED_ROBOTS, **scans, **route}
    if not (data_dir / PLAN_FILE).is_file():
        fix = f"name the folder of a floor plan, or write 'data_dir: {GENERATED}' for a generated one"
        raise OptionsError(f"{data_dir / PLAN_FILE} is not there: {fix}")
    return {"plan": data_dir / PLAN_FILE, **(route or {"waypoints": data_dir / str(waypoint_subdir)})}
