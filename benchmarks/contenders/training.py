"""One rank of a TrainingDriver that trains without end; the flags are those of TrainingDriver.

mpirun -np 3 python benchmarks/contenders/training.py --model mnist --train-data LIST FOLDER
"""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from counting import make_counter

from nnlo.cli.training import command
from nnlo.comm import world_comm
from nnlo.comm.base import Transport
from nnlo.comm.trace import Trace
from nnlo.resolve.training import build_manager


class Counting(Trace):
    """Counts the samples that this rank has computed; the master may learn of them a tenth of a second later."""

    def __init__(self, folder: Path, device: str = "cpu") -> None:
        self.counter = make_counter(folder, device)

    def add(self, name: str, began: float, *values: int) -> None:
        if name == "compute":
            self.counter.add(values[0])


def main() -> None:
    *flags, folder = sys.argv[1:]
    line = command()
    Transport.trace = Counting(Path(folder), flags[flags.index("--device") + 1] if "--device" in flags else "cpu")
    build_manager(line, line.parse(flags), world_comm(), output=None).train()


if __name__ == "__main__":
    main()
