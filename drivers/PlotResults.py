"""PlotResults: compare selected runs of one or more finished experiments in one plot."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NoReturn

import nnlo
import nnlo.runtime.fast_import  # before anything imports torch
from nnlo.cli.command import Command, run
from nnlo.experiments.plots.selection import PROG, PlotResultsOptions, plot_selection
from nnlo.options import build_options
from nnlo.runtime.launcher import check_single_process

DESCRIPTION = "Compare runs of experiments in one plot: PlotResults FOLDER... --metric val_acc --x seconds"


def command() -> Command:
    return Command(PROG, DESCRIPTION, [PlotResultsOptions], version=nnlo.__version__)


def plot_results(argv: Sequence[str] | None = None) -> None:
    check_single_process()
    plot_selection(build_options(PlotResultsOptions, command().parse(argv)))


def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, partial(plot_results, argv))


if __name__ == "__main__":
    main()
