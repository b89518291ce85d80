"""PlotHistory: plot the learning curves of runs from their history files, or write a report on a single run."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NoReturn

import nnlo
import nnlo.runtime.fast_import  # before anything imports torch
from nnlo.cli.command import Command, run
from nnlo.options import build_options
from nnlo.reporting.plot_history import PlotHistoryArguments, write_plot_and_report
from nnlo.runtime.launcher import check_single_process

PROG = "PlotHistory"
DESCRIPTION = "Plot the learning curves of one or more runs: PlotHistory a_history.json b_history.json"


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
