"""One rank that trains without end on samples held in memory, to compare with reading them from files.

mpirun -np 3 python benchmarks/contenders/held.py LIST --unpack FOLDER
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import h5py
import numpy as np
from helpers.workloads import BATCH, ENDLESS, RATE, in_memory
from training import count_samples

from nnlo import Algo, Data, ModelPytorch, MPIManager
from nnlo.comm import world_comm
from nnlo.data.lists import read_list

held = cache(in_memory)  # training opens the data more than once


class Held(Data):
    """Each worker has its share of the samples in memory, and shuffles it in every epoch.

    unpacks: whether it also reads the features of as many samples from the files, without using them.
    """

    shards_itself = True

    def __init__(self, listed: Path, unpacks: bool) -> None:
        super().__init__(BATCH)
        self.listed, self.unpacks = listed, unpacks

    def share(self) -> tuple[np.ndarray, np.ndarray]:
        x, y = (whole[self.worker :: self.num_workers].numpy() for whole in held(self.listed))
        return x, y

    def count_data(self) -> int:
        return len(self.share()[0])

    def generate_data(self) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        (x, y), files = self.share(), read_list(self.listed, "LIST")
        room = np.empty_like(held(self.listed)[0][: len(held(self.listed)[0]) // len(files)])
        order = np.random.default_rng(0).permutation(len(x))
        for start in range(0, len(x), BATCH):
            if self.unpacks and start % len(room) == 0:
                with h5py.File(files[start // len(room)], "r") as file:
                    file["features"].read_direct(room)
            rows = order[start : start + BATCH]
            yield x[rows], y[rows]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("list", type=Path)
    parser.add_argument("--unpack", action="store_true", help="read the features of each file once per epoch, too")
    parser.add_argument("folder", type=Path, help="of the counters")
    arguments = parser.parse_args()
    algo, model, data = (
        Algo("sgd", mode="downpour", lr=RATE),
        ModelPytorch(None, "mnist"),
        Held(arguments.list, arguments.unpack),
    )
    count_samples(arguments.folder)
    MPIManager(world_comm(), data, algo, model, ENDLESS, None, None, output=None).train()


if __name__ == "__main__":
    main()
