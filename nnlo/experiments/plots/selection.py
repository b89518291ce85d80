"""The plot of PlotResults: runs selected from the folders of one or more experiments."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import yaml

from nnlo.errors import OptionsError
from nnlo.experiments.comparing import choose_runs
from nnlo.experiments.file_names import METRIC_CHARACTERS, file_stems, slug
from nnlo.experiments.plots.comparison import Appearance, draw_metric
from nnlo.experiments.results import (
    ALL_AXES,
    AXES,
    GRAPH_METRICS,
    RunResult,
    add_running_totals,
    default_axes,
    read_result,
)
from nnlo.options import Options, option
from nnlo.reporting.plots.style import check_plot_path

PROG = "PlotResults"
#: The date, and perhaps the time, at the start of the name of an experiment's folder.
_DATE = re.compile(r"^\d{4}-\d\d-\d\d_(\d\d-\d\d_)?")
_MAX_INCHES = 100
#: The numbers in an epoch of the history that are no metrics of the training batches.
_OTHER_NUMBERS = {
    *ALL_AXES, *GRAPH_METRICS, "samples", "refused", "refused_samples", "late", "late_samples", "skipped",
    "skipped_samples", "bytes_up", "bytes_down", "bytes_sent", "samples_per_second", "lr", "restored_epoch",
}  # fmt: skip


@dataclass(frozen=True, kw_only=True)
class PlotResultsOptions(Options):
    """Plot"""

    folders: tuple[str, ...] = option((), help="folders of experiments", metavar="FOLDER", positional=True)
    metric: str = option(
        "val_acc", help="metric to plot, such as val_loss, or loss for the training loss", metavar="NAME"
    )
    x: tuple[str, ...] = option(
        (),
        help="quantities on the horizontal axis: epochs, rounds, seconds, bytes, evaluations (default all; the last "
        "only if a run has an optimizer with a closure)",
        metavar="NAME,...",
    )
    only: tuple[str, ...] = option(
        (),
        help="plot only runs whose names start with one of these, or that have these options, such as workers=8",
        metavar="NAME,...",
    )
    title: str | None = option(
        None, help="title of the plot; '' for none (default the experiment and the metric)", metavar="TEXT"
    )
    y_label: str | None = option(None, help="label of the vertical axis (default the metric)", metavar="TEXT")
    labels: tuple[str, ...] = option(
        (), help="texts for the legend's entries, in their order (default the names of the runs)", metavar="TEXT,..."
    )
    size: str | None = option(
        None, help="size of the plot in inches (default as much as it needs)", metavar="WIDTH,HEIGHT"
    )
    output: Path | None = option(
        None, help="plot to write, as .png, .pdf or .svg (default METRIC.png)", metavar="PICTURE"
    )
    overwrite: bool = option(False, help="replace an existing file")

    @property
    def plot_path(self) -> Path:
        """The file to write."""
        return self.output or Path(f"{file_stems([self.metric], METRIC_CHARACTERS)[self.metric]}.png")

    @property
    def appearance(self) -> Appearance:
        inches = None if self.size is None else _parse_size(self.size)
        return Appearance(self.title, self.y_label, inches, self.labels)

    def folder_names(self) -> list[str]:
        """A name for each folder: its last part without the date. Alike names keep the date, or the whole path."""
        last = [Path(folder).name for folder in self.folders]
        undated = [_DATE.sub("", name) for name in last]
        dated = [name if last.count(name) == 1 else folder for name, folder in zip(last, self.folders, strict=True)]
        return [name if undated.count(name) == 1 else longer for name, longer in zip(undated, dated, strict=True)]

    def check(self) -> None:
        if not self.folders:
            raise OptionsError(f"name the folder of an experiment: {PROG} experiments/2026-01-31_gossip")
        if self.size is not None:
            _parse_size(self.size)
        if unknown := [name for name in self.x if name not in ALL_AXES.values()]:
            raise OptionsError(f"--x: unknown value {unknown[0]!r}: choose from {', '.join(ALL_AXES.values())}")


def _parse_size(text: str) -> tuple[float, float]:
    """The width and the height in "6,3.5" or "6x3.5". Raises OptionsError."""
    with suppress(ValueError):
        width, height = map(float, re.split("[,x]", text))
        if 1 <= width <= _MAX_INCHES and 1 <= height <= _MAX_INCHES:
            return width, height
    raise OptionsError(f"--size {text}: give a width and a height of 1 to {_MAX_INCHES} inches, such as 6,3.5")


def _read_selected(options: PlotResultsOptions) -> list[RunResult]:
    """The selected runs; with several experiments, their names begin with that of the folder. Raises OptionsError."""
    results: list[RunResult] = []
    prefixes: list[str] = []
    for folder, name in zip(options.folders, options.folder_names(), strict=True):
        paths = list_result_files(Path(folder))
        if not paths:
            raise OptionsError(f"{folder}: holds no results of runs: name the folder that ExperimentDriver made")
        results += map(read_result, paths)
        prefixes += [f"{name}: " if len(options.folders) > 1 else ""] * len(paths)
    selected = [
        replace(result, name=prefix + result.name)
        for result, prefix, is_chosen in zip(results, prefixes, choose_runs(results, options.only), strict=True)
        if is_chosen
    ]
    known = list(dict.fromkeys(name for run in selected for name in (*run.metrics(), *training_metrics(run))))
    if not known:
        raise OptionsError(f"nothing to plot: {selected[0].name} {selected[0].outcome}")
    if options.metric not in known:
        raise OptionsError(f"--metric {options.metric}: the runs have {', '.join(known)}: choose one of them")
    if "seconds" in options.x and len({run.virtual for run in selected}) > 1:
        others = ",".join(name for name in AXES.values() if name != "seconds")
        raise OptionsError(f"--x seconds: some runs have virtual times, others real times: give --x {others}")
    return [_with_training_points(run, options.metric) for run in selected]


def list_result_files(folder: Path) -> list[Path]:
    """The result files in an experiment's folder, in the order of its runs."""
    paths = sorted((folder / "runs").glob("*.json"))
    try:
        runs = yaml.safe_load((folder / "experiment.yaml").read_text(encoding="utf-8"))["runs"]
        stems = file_stems(run["name"] for run in runs)
        indices = {stem: index for index, name in enumerate(stems) for stem in (slug(name), stems[name])}
    except (OSError, yaml.YAMLError, UnicodeDecodeError, TypeError, KeyError):
        return paths
    return sorted(paths, key=lambda path: indices.get(path.stem, len(indices)))


def plot_selection(options: PlotResultsOptions) -> None:
    """Draw the plot and print its path. Raises OptionsError or DataError."""
    check_plot_path(options.plot_path)
    if options.plot_path.exists() and not options.overwrite:
        raise OptionsError(f"--output {options.plot_path}: already there: name another, or add --overwrite")
    title = ", ".join(options.folder_names())
    results = _read_selected(options)
    has_mixed_clocks = len({result.virtual for result in results}) > 1
    chosen = [name for name, label in ALL_AXES.items() if label in options.x] or default_axes(results)
    axes = [name for name in chosen if name != "seconds" or not has_mixed_clocks]
    draw_metric(options.plot_path, title, results, options.metric, axes, options.appearance)
    print(options.plot_path)


def training_metrics(result: RunResult) -> list[str]:
    """The names of the run's training metrics."""
    numbers = (name for entry in result.epochs for name, value in entry.items() if isinstance(value, (int, float)))
    return [name for name in dict.fromkeys(numbers) if name not in _OTHER_NUMBERS and not name.startswith("val_")]


def _with_training_points(result: RunResult, metric: str) -> RunResult:
    """The result with a point for each epoch in place of its validations, if `metric` is a training metric."""
    if not result.points or metric not in training_metrics(result):
        return result
    # The last epoch may be a part of one, so its number does not tell where it ends.
    epochs_per_sample = result.last["epoch"] / (result.last["samples"] or 1)
    points = [
        {
            "epoch": entry["samples"] * epochs_per_sample,
            **{key: entry.get(key) for key in ("samples", "seconds", metric)},
        }
        for entry in result.epochs
    ]
    return replace(result, points=add_running_totals(points, result.epochs))
