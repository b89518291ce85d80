"""Files whose chunks are larger than the default windows give the weights of one process on real ranks."""

import pytest
import torch
from torch import nn

import nnlo
from nnlo.errors import Preempted
from tests.mpi.bodies import bodies_test
from tests.released.trainings import EpochCounter
from tests.support.large_files import CLASSES, WholeFiles, small_limits, write_files
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=90, others=())

COUNTS = [200, 170, 230, 205, 150]


def train(comm, kind, files, interrupt_at=0, **options):
    torch.manual_seed(0)
    model = nn.Linear(8, CLASSES).double()
    data = kind(50)
    data.set_file_names(files)
    options |= {"optimizer": "sgd", "lr": 0.5, "epochs": 2, "split_batches": True, "verbose": False}
    history = nnlo.fit(model, data, comm=comm, callbacks=[EpochCounter(interrupt_at)], **options)
    return model.state_dict(), history


@pytest.mark.parametrize("kind", [nnlo.H5Data, WholeFiles], ids=["chunks", "load_data"])
def body_one_rank_three_ranks_and_a_resume_on_two_agree(comm, kind):
    with shared_folder(comm) as folder, small_limits():
        files = comm.bcast(write_files(folder, COUNTS, chunk_rows=60) if comm.rank == 0 else None)
        expected, _ = train(comm.Split(comm.rank), kind, files)
        torch.testing.assert_close(train(comm, kind, files)[0], expected, rtol=0, atol=1e-12)
        resuming = {"checkpoint": folder / "checkpoints", "restore": "auto"}
        with pytest.raises(Preempted):
            train(comm, kind, files, interrupt_at=300, **resuming)
        pair = comm.Split(comm.rank // 2)
        if pair.size == 2:
            weights, history = train(pair, kind, files, **resuming)
            assert 0 < history["restored"][0]["samples"] < sum(COUNTS)
            torch.testing.assert_close(weights, expected, rtol=0, atol=1e-12)
