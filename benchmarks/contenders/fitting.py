"""One rank of `nnlo.fit` on a TensorDataset, without end; it averages gradients in every step, as DDP does.

mpirun -np 3 python benchmarks/contenders/fitting.py mnist LIST FOLDER
"""

from __future__ import annotations

import sys
from pathlib import Path

from helpers.workloads import ENDLESS, RATE, WORKLOADS, in_memory
from torch import nn
from torch.utils.data import TensorDataset
from training import count_samples

import nnlo


def main() -> None:
    name, listed, folder = sys.argv[1:]
    workload = WORKLOADS[name]
    count_samples(Path(folder))
    nnlo.fit(
        workload.build(),
        TensorDataset(*in_memory(Path(listed))),
        loss=nn.CrossEntropyLoss(),
        optimizer=workload.optimizer,
        lr=RATE,
        batch=workload.batch,
        epochs=ENDLESS,
        mode="allreduce",
        device="cpu",
        verbose=False,
    )


if __name__ == "__main__":
    main()
