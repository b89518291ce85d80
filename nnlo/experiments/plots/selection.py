"""The plot of PlotResults: runs selected from the folders of one or more experiments."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

import yaml

from nnlo.errors import DataError, OptionsError
from nnlo.experiments.file_names import METRIC_CHARACTERS, file_stems, slug
from nnlo.experiments.plots.comparison import draw_metric
from nnlo.experiments.results import ALL_AXES, AXES, RunResult, default_axes, read_result
from nnlo.options import Options, option
from nnlo.reporting.plots.style import check_plot_path

PROG = "PlotResults"


@dataclass(frozen=True, kw_only=True)
class PlotResultsOptions(Options):
    """Plot"""

    folders: tuple[str, ...] = option((), help="folders of experiments", metavar="FOLDER", positional=True)
    metric: str = option("val_acc", help="metric to plot", metavar="NAME")
    x: tuple[str, ...] = option(
        (),
        help="quantities on the horizontal axis: epochs, rounds, seconds, bytes, evaluations (default all; the last "
        "only if a run has an optimizer with a closure)",
        metavar="NAME,...",
    )
    only: tuple[str, ...] = option((), help="plot only runs whose names start with one of these", metavar="NAME,...")
    output: Path | None = option(
        None, help="plot to write, as .png, .pdf or .svg (default METRIC.png)", metavar="PICTURE"
    )
    overwrite: bool = option(False, help="replace an existing file")

    @property
    def plot_path(self) -> Path:
        """The file to write."""
        return self.output or Path(f"{file_stems([self.metric], METRIC_CHARACTERS)[self.metric]}.png")

    def folder_names(self) -> list[str]:
        """A name for each folder: its last part, or its whole path if others are named alike."""
        last = [Path(folder).name for folder in self.folders]
        return [name if last.count(name) == 1 else folder for name, folder in zip(last, self.folders, strict=True)]

    def check(self) -> None:
        if not self.folders:
            raise OptionsError(f"name the folder of an experiment: {PROG} experiments/2026-01-31_gossip")
        if unknown := [name for name in self.x if name not in ALL_AXES.values()]:
            raise OptionsError(f"--x: unknown value {unknown[0]!r}: choose from {', '.join(ALL_AXES.values())}")


def _read_selected(options: PlotResultsOptions) -> list[RunResult]:
    """The selected runs; with several experiments, their names begin with that of the folder. Raises OptionsError."""
    selected: list[RunResult] = []
    for folder, name in zip(options.folders, options.folder_names(), strict=True):
        paths = list_result_files(Path(folder))
        if not paths:
            raise OptionsError(f"{folder}: holds no results of runs: name the folder that ExperimentDriver made")
        for result in map(read_result, paths):
            if not options.only or result.name.startswith(options.only):
                label = f"{name}: {result.name}" if len(options.folders) > 1 else result.name
                selected.append(replace(result, name=label))
    if not selected:
        raise OptionsError(f"--only {','.join(options.only)}: no run has such a name")
    known = list(dict.fromkeys(name for run in selected for name in run.metrics()))
    if not known:
        raise OptionsError(f"nothing to plot: {selected[0].name} {selected[0].outcome}")
    if options.metric not in known:
        raise OptionsError(f"--metric {options.metric}: the runs have {', '.join(known)}: choose one of them")
    if "seconds" in options.x and len({run.virtual for run in selected}) > 1:
        others = ",".join(name for name in AXES.values() if name != "seconds")
        raise OptionsError(f"--x seconds: some runs have virtual times, others real times: give --x {others}")
    return selected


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
    try:
        draw_metric(options.plot_path, title, results, options.metric, axes)
    except OSError as error:
        raise DataError(f"--output {options.plot_path}: cannot be written: {error.strerror}") from None
    print(options.plot_path)
