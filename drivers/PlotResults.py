"""PlotResults: compare selected runs of one or more finished experiments in one plot."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NoReturn

import yaml

import nnlo
import nnlo.runtime.fast_import  # before anything imports torch
from nnlo.cli.command import Command, run
from nnlo.errors import DataError, OptionsError
from nnlo.experiments.file_names import METRIC_CHARACTERS, file_stems, slug
from nnlo.experiments.plots.comparison import draw_metric
from nnlo.experiments.results import AXES, RunResult, read_result
from nnlo.options import Options, build, option
from nnlo.runtime.launcher import check_single
from nnlo.training.plots.style import check_picture

PROG = "PlotResults"
DESCRIPTION = "Compare runs of experiments in one plot: PlotResults FOLDER... --metric val_acc --x seconds"


@dataclass(frozen=True, kw_only=True)
class Plot(Options):
    """Plot"""

    folders: tuple[str, ...] = option((), help="folders of experiments", metavar="FOLDER", positional=True)
    metric: str = option("val_acc", help="metric to plot", metavar="NAME")
    x: tuple[str, ...] = option(
        (), help="quantities on the horizontal axis: epochs, rounds, seconds, bytes (default all)", metavar="NAME,..."
    )
    only: tuple[str, ...] = option((), help="plot only runs whose names start with one of these", metavar="NAME,...")
    output: Path | None = option(
        None, help="plot to write, as .png, .pdf or .svg (default METRIC.png)", metavar="PICTURE"
    )
    overwrite: bool = option(False, help="replace an existing file")

    @property
    def axes(self) -> list[str]:
        """The quantities on the horizontal axes, by their names in a result."""
        return [name for name, called in AXES.items() if not self.x or called in self.x]

    @property
    def picture(self) -> Path:
        return self.output or Path(f"{file_stems([self.metric], METRIC_CHARACTERS)[self.metric]}.png")

    def names(self) -> list[str]:
        """A name for each folder: its last part, or its whole path if others are named alike."""
        last = [Path(folder).name for folder in self.folders]
        return [name if last.count(name) == 1 else folder for name, folder in zip(last, self.folders, strict=True)]

    def check(self) -> None:
        if not self.folders:
            raise OptionsError(f"name the folder of an experiment: {PROG} experiments/2026-01-31_gossip")
        if unknown := [name for name in self.x if name not in AXES.values()]:
            raise OptionsError(f"--x: unknown value {unknown[0]!r}: choose of {', '.join(AXES.values())}")


def command() -> Command:
    return Command(PROG, DESCRIPTION, [Plot], version=nnlo.__version__)


def read(options: Plot) -> list[RunResult]:
    """The selected runs; with several experiments, their names begin with that of the folder. Raises OptionsError."""
    found: list[RunResult] = []
    for folder, name in zip(options.folders, options.names(), strict=True):
        paths = in_order(Path(folder))
        if not paths:
            raise OptionsError(f"{folder}: holds no results of runs: name the folder that ExperimentDriver made")
        for result in map(read_result, paths):
            if not options.only or result.name.startswith(options.only):
                told = f"{name}: {result.name}" if len(options.folders) > 1 else result.name
                found.append(RunResult(**{**vars(result), "name": told}))
    if not found:
        raise OptionsError(f"--only {','.join(options.only)}: no run has such a name")
    known = list(dict.fromkeys(name for one in found for name in one.metrics()))
    if not known:
        raise OptionsError(f"nothing to plot: {found[0].name} {found[0].outcome}")
    if options.metric not in known:
        raise OptionsError(f"--metric {options.metric}: the runs have {', '.join(known)}: choose one of them")
    if "seconds" in options.x and len({one.virtual for one in found}) > 1:
        others = ",".join(name for name in AXES.values() if name != "seconds")
        raise OptionsError(
            f"--x seconds: some runs have those of the virtual clock, others real ones: give --x {others}"
        )
    return found


def in_order(folder: Path) -> list[Path]:
    """The result files in an experiment's folder, in the order of its runs."""
    paths = sorted((folder / "runs").glob("*.json"))
    try:
        runs = yaml.safe_load((folder / "experiment.yaml").read_text(encoding="utf-8"))["runs"]
        stems = file_stems(one["name"] for one in runs)
        places = {stem: place for place, name in enumerate(stems) for stem in (slug(name), stems[name])}
    except (OSError, yaml.YAMLError, UnicodeDecodeError, TypeError, KeyError):
        return paths
    return sorted(paths, key=lambda path: places.get(path.stem, len(places)))


def plot_results(argv: Sequence[str] | None = None) -> None:
    check_single()
    options = build(Plot, command().parse(argv))
    check_picture(options.picture)
    if options.picture.exists() and not options.overwrite:
        raise OptionsError(f"--output {options.picture}: already there: name another, or add --overwrite")
    title = ", ".join(options.names())
    results = read(options)
    mixed = len({one.virtual for one in results}) > 1
    axes = [name for name in options.axes if name != "seconds" or not mixed]
    try:
        draw_metric(options.picture, title, results, options.metric, axes)
    except OSError as error:
        raise DataError(f"--output {options.picture}: cannot be written: {error.strerror}") from None
    print(options.picture)


def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, partial(plot_results, argv))


if __name__ == "__main__":
    main()
