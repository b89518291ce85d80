"""`fit` resumes a loader in the order of the unbroken run, or warns once, on three ranks."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import torch

from tests.mpi.bodies import bodies_test
from tests.support import resumed_loaders as loaders
from tests.support.rank_files import shared_folder
from tests.support.resumed_loaders import EXACT, OTHER_ORDER, SAMPLES, interrupt, resume, train

if TYPE_CHECKING:
    from mpi4py import MPI

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(3,), seconds=90, others=())

SPLIT = {"split_batches": True}
MODES = {"split": SPLIT, "server": {"synchronous": True}, "allreduce": {"mode": "allreduce", "master_trains": True}}
WITHIN_EPOCH = 2 * SAMPLES + 12


def gather(comm, texts):
    return [text for own in comm.allgather(texts) for text in own]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["Stateful", "Positioned", "make_sampled"])
@pytest.mark.parametrize("mode", list(MODES))
@pytest.mark.parametrize("samples", [WITHIN_EPOCH, 2 * SAMPLES, 12])
def body_a_resumed_run_equals_the_unbroken_one(comm: MPI.Intracomm, kind, mode, samples) -> None:
    with shared_folder(comm) as folder:
        expected = train(comm, EXACT[kind](), checkpoint=folder / "unbroken", **MODES[mode])
        interrupt(comm, EXACT[kind](), folder, samples, **MODES[mode])
        weights, texts = resume(comm, EXACT[kind](), folder, **MODES[mode])
    assert gather(comm, texts) == []
    if comm.rank == 0:
        assert torch.equal(weights, expected)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("grows", [True, False])
def body_another_number_of_ranks_takes_over_the_state(comm: MPI.Intracomm, grows) -> None:
    from mpi4py import MPI

    first, second = (MPI.COMM_SELF, comm) if grows else (comm, MPI.COMM_SELF)
    expected = train(MPI.COMM_SELF, loaders.Stateful(), **SPLIT)
    with shared_folder(comm) as folder:
        if first is comm or comm.rank == 0:
            interrupt(first, loaders.Stateful(), folder, WITHIN_EPOCH, **SPLIT)
        comm.barrier()
        if second is comm or comm.rank == 0:
            weights, texts = resume(second, loaders.Stateful(), folder, **SPLIT)
            torch.testing.assert_close(weights, expected)
            assert texts == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["Counting", "make_unseeded"])
@pytest.mark.parametrize("mode", list(MODES))
def body_another_order_gets_one_warning(comm: MPI.Intracomm, kind, mode) -> None:
    make_loader = getattr(loaders, kind)
    with shared_folder(comm) as folder:
        interrupt(comm, make_loader(), folder, WITHIN_EPOCH, **MODES[mode])
        _, texts = resume(comm, make_loader(), folder, **MODES[mode])
    assert [OTHER_ORDER in text for text in gather(comm, texts)] == [True]
