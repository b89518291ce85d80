"""PlotHistory: plot the learning curves of runs from their history files, or write a report on a single run."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import nnlo
import nnlo.runtime.fast_import  # before anything imports torch
from nnlo.cli.command import Command, run
from nnlo.errors import OptionsError
from nnlo.options import Options, build_options, option
from nnlo.reporting.plots.curves import draw_curves
from nnlo.reporting.plots.overlay import draw_overlay
from nnlo.reporting.plots.series import X_QUANTITIES, History, metric_names
from nnlo.reporting.plots.style import check_plot_path
from nnlo.reporting.report.page import write_report
from nnlo.runtime.launcher import check_single_process
from nnlo.storage.io.history_reader import label_histories, read_histories
from nnlo.text.formatting import pluralize

PROG = "PlotHistory"
DESCRIPTION = "Plot the learning curves of one or more runs: PlotHistory a_history.json b_history.json"


@dataclass(frozen=True, kw_only=True)
class PlotHistoryArguments(Options):
    """Plot"""

    files: tuple[str, ...] = option((), help="histories of runs (..._history.json)", metavar="FILE", positional=True)
    output: Path | None = option(
        None,
        help="plot to write, as .png, .pdf or .svg (default curves.png; none with --report)",
        metavar="FILE",
    )
    report: Path | None = option(None, help="write a report of a single run to this HTML file", metavar="PAGE")
    metric: str | None = option(None, help="metric to plot in addition to the loss; loss: nothing else", metavar="NAME")
    x: str = option("epochs", help="quantity on the horizontal axis", choices=lambda: X_QUANTITIES)
    labels: tuple[str, ...] = option(
        (), help="names of the runs in the legend (default their trial names)", metavar="NAME,..."
    )
    overwrite: bool = option(False, help="replace existing files")

    @property
    def plot_path(self) -> Path | None:
        return self.output or (None if self.report else Path("curves.png"))

    def check(self) -> None:
        if not self.files:
            raise OptionsError("name the history of a run: PlotHistory FOLDER/..._history.json")
        if len(set(self.labels)) < len(self.labels):
            raise OptionsError("--labels has a name twice: give each run a name of its own")


def write_plot_and_report(options: PlotHistoryArguments) -> Iterator[Path]:
    """Write the files that the options ask for, and yield each once it is written. Raises OptionsError or DataError."""
    _check_targets(options)
    runs = _read_runs(options)
    if options.plot_path:
        if len(runs) > 1:
            draw_overlay(runs, options.plot_path, options.x, options.metric)
        else:
            (history,) = runs.values()
            draw_curves(history, options.plot_path, options.x, options.metric, "".join(options.labels))
        yield options.plot_path
    if options.report:
        write_report(options.report, next(iter(runs.values())))
        yield options.report


def _read_runs(options: PlotHistoryArguments) -> dict[str, History]:
    """The histories by label. Raises OptionsError for a file named twice, or if the options do not fit them."""
    paths = [Path(name) for name in options.files]
    for path in paths:
        if paths.count(path) > 1:
            raise OptionsError(f"{path} is named twice: name each file once")
    histories = read_histories(paths)
    if options.labels and len(options.labels) != len(histories):
        labels = pluralize(len(options.labels), "name")
        raise OptionsError(f"--labels has {labels} for {pluralize(len(histories), 'file')}: name each history")
    if options.report and len(histories) > 1:
        raise OptionsError(f"--report takes one run, not {len(histories)}: name one file")
    for path, history in histories.items():
        names = ["loss", *metric_names(history)]
        if options.metric and options.metric not in names:
            raise OptionsError(f"--metric {options.metric}: {path} has {', '.join(names)}: choose one of them")
    return dict(zip(options.labels or label_histories(histories), histories.values(), strict=True))


def _check_targets(options: PlotHistoryArguments) -> None:
    """Raises OptionsError if an existing file would be overwritten, or if no plot can be made."""
    if options.plot_path:
        check_plot_path(options.plot_path)
    if options.report and options.report == options.plot_path:
        raise OptionsError(f"--report {options.report} is the --output as well: give them names of their own")
    for flag, path in (("--output", options.plot_path), ("--report", options.report)):
        if path and path in map(Path, options.files):
            raise OptionsError(f"{flag} {path} is the history itself: name another file")
        if path and os.path.lexists(path) and not options.overwrite:
            raise OptionsError(f"{flag} {path}: already there: name another, or add --overwrite")


def command() -> Command:
    return Command(PROG, DESCRIPTION, [PlotHistoryArguments], version=nnlo.__version__)


def plot_history(argv: Sequence[str] | None = None) -> None:
    check_single_process()
    options = build_options(PlotHistoryArguments, command().parse(argv))
    for path in write_plot_and_report(options):
        print(path)


def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, lambda: plot_history(argv))


if __name__ == "__main__":
    main()
