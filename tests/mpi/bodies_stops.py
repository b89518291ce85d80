"""Workers that step in shared memory follow a stop or a new learning rate before their next batch."""

from __future__ import annotations

import shutil
import tempfile
from typing import TYPE_CHECKING, Any

import pytest
import torch

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support import counting
from tests.support.jobs import Rows, Run, labelled, meet, same_bits, train
from tests.support.resuming import BATCH, SAMPLES, algo_of, network, sgd
from tests.support.stops import AlternatingRate, StopAtValidation

if TYPE_CHECKING:
    from mpi4py import MPI

test = bodies_test(ranks=(3,), seconds=60, sampled=True)


def body_a_resume_after_a_synchronous_stop_gives_the_same_bits(comm: MPI.Intracomm) -> None:
    def learn(**options: Any) -> Run | None:
        data, val = Rows(*labelled(2 * SAMPLES), BATCH), Rows(*labelled(16, seed=1), BATCH)
        algo = algo_of(sgd(synchronous=True, validate_every=6))
        return train(comm, data, algo, network, epochs=2, seed=1, val=val, **options)

    folder = comm.bcast(tempfile.mkdtemp() if comm.rank == 0 else None)
    learn(checkpoint=f"{folder}/run", callbacks=[StopAtValidation()])
    resumed = learn(checkpoint=f"{folder}/run", restore="auto")
    expected = learn()
    meet(comm)
    if resumed and expected:
        shutil.rmtree(folder)
        assert resumed.last["samples"] == 4 * SAMPLES
        assert same_bits(resumed.state, expected.state)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("sync_every", [1, 3])
def body_hogwild_repeats_no_batch_after_a_stop(comm: MPI.Intracomm, sync_every) -> None:
    """Simultaneous writes may lose a step, so this counts the batches that the workers have computed."""

    def step(model: torch.nn.Module, batch: Any) -> torch.Tensor:
        if model.training and torch.is_grad_enabled():
            seen.extend(batch[0].flatten().tolist())
        return model(batch[0]).mean()

    folder = comm.bcast(tempfile.mkdtemp() if comm.rank == 0 else None)
    data = (counting.X, counting.Y)
    options = {"mode": "downpour", "hogwild": True, "sync_every": sync_every, "validate_every": 11, "batch": 2}
    options |= {"epochs": 1, "checkpoint": f"{folder}/run", "restore": "auto", "verbose": False}
    seen: list[float] = []
    for callbacks in ([StopAtValidation()], [StopAtValidation()], []):
        nnlo.fit(counting.OneHot(counting.SAMPLES), data, data, step=step, comm=comm, callbacks=callbacks, **options)
    all_seen = comm.gather(seen)
    if all_seen:
        shutil.rmtree(folder)
        # The trial step at each start takes samples 0 and 1.
        trained = [sample for samples in all_seen for sample in samples if sample > 1]
        assert sorted(trained) == list(range(2, counting.SAMPLES))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "options",
    [{"mode": "easgd"}, {"mode": "gem", "sync_every": 2}, {"lr": 0.05, "local_lr": 0.05, "sync_every": 2}],
    ids=["easgd", "gem", "local_lr"],
)
def body_one_worker_follows_a_new_rate_as_over_messages(comm: MPI.Intracomm, options) -> None:
    """A late step would be a matter of chance, hence the many epochs."""

    def learn(transport: str) -> Run | None:
        data = Rows(*labelled(6 * BATCH), BATCH)
        settings = {"epochs": 40, "seed": 1, "callbacks": [AlternatingRate()], "transport": transport}
        return train(pair, data, algo_of(options), network, **settings)

    pair = comm.Split(comm.rank // 2)
    shared, expected = (learn("auto"), learn("mpi")) if pair.size == 2 else (None, None)
    meet(comm)
    pair.Free()
    if shared and expected:
        torch.testing.assert_close(shared.state, expected.state, rtol=1e-4, atol=1e-5)
