"""MPIGDriver: NNLO's command for its calorimeter GAN, which is `TrainingDriver --model gan3d`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NoReturn

import nnlo.runtime.fast_import  # noqa: F401  (before anything imports torch)
from nnlo.cli import training
from nnlo.cli.command import Command, run
from nnlo.drivers.TrainingDriver import train

PROG = "MPIGDriver"
DESCRIPTION = (
    f"Train the calorimeter GAN: mpirun -np 3 {PROG} dummy.json train_3d.list test_3d.list. This is TrainingDriver "
    "--model gan3d: MODEL is never opened."
)


def command() -> Command:
    return training.command(PROG, DESCRIPTION)


def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, lambda: train(argv, command(), model="gan3d"))


if __name__ == "__main__":
    main()
