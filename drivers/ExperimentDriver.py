"""ExperimentDriver: run all trainings described in a file under the same conditions, and compare them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NoReturn

import nnlo
import nnlo.runtime.fast_import  # before anything imports torch
from nnlo.cli.command import Command, run
from nnlo.cli.experiment import ExperimentArguments, run_experiment
from nnlo.experiments.planner import PROG
from nnlo.options import build_options

DESCRIPTION = (
    "Run and compare the trainings described in a YAML file: mpirun -np 11 ExperimentDriver FILE.yaml, or "
    "without mpirun, on a virtual clock, ExperimentDriver FILE.yaml --virtual"
)


def command() -> Command:
    return Command(PROG, DESCRIPTION, [ExperimentArguments], version=nnlo.__version__)


def experiment(argv: Sequence[str] | None = None) -> None:
    """Parse the command line and run the experiment."""
    run_experiment(build_options(ExperimentArguments, command().parse(argv)))


def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, partial(experiment, argv))


if __name__ == "__main__":
    main()
