"""A Lightning module's counters and ranks, on real ranks."""

import pytest

from tests.mpi.bodies import bodies_test
from tests.support.lightning import assert_hooks_run_once, fit_recording, run_step

test = bodies_test(ranks=(3,), seconds=90, others=())


def body_lightning_counts(comm):
    assert fit_recording(epochs=2, split_batches=True, comm=comm)[-6:] == [(step // 3, step) for step in range(6)]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("splits", [True, False])
def body_lightning_numbers_the_ranks_that_train(comm, splits):
    def read(model):
        trainer = model.trainer
        return model.global_rank, model.local_rank, trainer.is_global_zero, trainer.world_size, trainer.sanity_checking

    servers = 0 if splits else 1
    rank = comm.rank - servers
    expected = {(rank, rank, rank == 0, comm.size - servers, False)} if rank >= 0 else set()
    assert set(fit_recording(read, epochs=1, split_batches=splits, comm=comm)) == expected


def body_the_batch_hooks_run_once_before_each_step(comm):
    assert_hooks_run_once(step=run_step, comm=comm)
