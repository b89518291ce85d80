"""A single worker, which waits for no other, still hears rank 0's requests over MPI."""

import shutil
import tempfile
import time
from pathlib import Path

import pytest
import torch

import nnlo
from tests.mpi.bodies import bodies_test

test = bodies_test(ranks=(2,), seconds=60)


@pytest.mark.sampled(1)
def body_it_saves_checkpoints_within_an_epoch(comm):
    def step(model, batch):
        if not list(Path(folder).glob("0*")):  # so the epoch lasts long enough, but only if it has to
            time.sleep(0.02)
        return model(batch[0]).mean()

    folder = comm.bcast(tempfile.mkdtemp() if comm.rank == 0 else None)
    data = torch.ones(400, 2), torch.zeros(400)
    options = {"batch": 1, "epochs": 1, "checkpoint": folder, "checkpoint_every": "0.1s", "verbose": False}
    nnlo.fit(torch.nn.Linear(2, 1), data, step=step, transport="mpi", comm=comm, **options)
    comm.barrier()
    if comm.rank == 0:
        last = max(int(path.name) for path in Path(folder).glob("0*"))
        shutil.rmtree(folder)
        assert last > 1
