"""`lidar:` in an experiment: its runs train on the scans of robots, and their maps are drawn."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from nnlo.errors import DataError
from nnlo.experiments.file_names import file_stems
from nnlo.experiments.results import RunResult
from nnlo.experiments.runs import RunSpec
from nnlo.experiments.yaml_document import YamlDocument, parse_section
from nnlo.lidar import LidarOptions, Survey
from nnlo.lidar.pictures import LossCurve, draw_animation, draw_losses, draw_maps, draw_plan
from nnlo.logs import LOG
from nnlo.reporting.plots.style import try_drawing
from nnlo.tensors.pt_files import read_pt

#: The file of a run's maps, by the stem of the run.
MAPS_FILE = "runs/{}.maps.pt"
#: The options that choose other samples than the robots' own.
_DATA_OPTIONS = ("data", "train_data", "val_data", "data_split", "train_split", "classes")


def parse_lidar(document: YamlDocument, settings: Any, workers: Any) -> LidarOptions | None:
    """The options of `lidar`; `robots` defaults to the `workers` of all runs. Raises OptionsError with the line."""
    if isinstance(workers, int) and isinstance(settings, Mapping):
        settings = {"robots": workers, **settings}
    options = parse_section(document, "lidar", settings, LidarOptions, "{rooms: 6}")
    robots = workers if isinstance(workers, int) else None
    return options and replace(options, robots=options.robots or robots or options.robot_count)


def check_runs(document: YamlDocument, runs: Sequence[RunSpec], has_lidar: bool) -> None:
    """Raises OptionsError, with the line, for runs that name other data than the scans, or need robots without any."""
    for run in runs:
        refused: tuple[str, ...] = ("radio_range",)
        why = "applies only to lidar's robots"
        if has_lidar:
            refused = _DATA_OPTIONS
            why = "does not apply to lidar, whose robots have scans of their own"
        for name in refused:
            if run.options.get(name) is not None:
                place = next(filter(document.has, [(*run.place, name), ("experiment", name)]), run.place)
                document.fail(place, f"{name} {why}: drop it")


def draw_survey(
    folder: Path, title: str, survey: Survey, results: Sequence[RunResult], maps: Mapping[str, Path]
) -> list[Path]:
    """Write the pictures of the plan and of the runs whose file in `maps` exists; returns their paths."""
    kept = {}
    try:
        kept = {name: read_pt(path) for name, path in maps.items() if path.is_file()}
    except DataError as error:
        LOG.warning("the maps are not drawn: %s", error)
    plots = {"lidar_plan.png": partial(draw_plan, title=title, survey=survey)}
    if kept:
        last = {name: contents["frames"][-1]["maps"] for name, contents in kept.items()}
        curves = {result.name: _loss_curve(result) for result in results if "val_loss" in result.last}
        constant = next(iter(kept.values()))["constant_loss"]
        plots["lidar_maps.png"] = partial(draw_maps, title=title, plan=survey.plan, maps=last)
        plots["lidar_loss.png"] = partial(draw_losses, title=title, curves=curves, constant=constant)
    for name, stem in file_stems(kept).items():
        frames = kept[name]["frames"]
        if any(frame["links"].any() for frame in frames if "links" in frame):
            plots[f"lidar_{stem}.gif"] = partial(draw_animation, title=name, plan=survey.plan, frames=frames)
    return [folder / name for name, draw in plots.items() if try_drawing(folder / name, draw)]


def _loss_curve(result: RunResult) -> LossCurve:
    models = (point.get("nodes", {}).values() or [point] for point in result.points)
    losses = [[math.nan if model["val_loss"] is None else model["val_loss"] for model in own] for own in models]
    return LossCurve([point["epoch"] for point in result.points], losses)
