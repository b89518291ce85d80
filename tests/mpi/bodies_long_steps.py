"""Rank 0 hears of the evaluations within a step of L-BFGS."""

from unittest import mock

import pytest

from nnlo.roles import heartbeats
from tests.mpi.bodies import bodies_test
from tests.support.input_gradients import residual
from tests.support.long_steps import fit, fit_with_own_optimizer, train_in_a_loop

test = bodies_test(ranks=(3,), seconds=60, sampled=True)

WAYS = {"fit": fit, "own optimizer": fit_with_own_optimizer, "loop": train_in_a_loop}


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("way", "mode"),
    [("fit", "allreduce"), ("own optimizer", "allreduce"), ("own optimizer", "easgd"), ("loop", "local")],
)
def body_evaluations_send_heartbeats(comm, way, mode):
    senders = set()
    receive = heartbeats.HeartbeatReceiver.receive

    def note_senders(receiver):
        heard = receive(receiver)
        senders.update(heard)
        return heard

    with (
        mock.patch.object(heartbeats, "_LONGEST_INTERVAL", 1e-9),
        mock.patch.object(heartbeats.HeartbeatReceiver, "receive", note_senders),
    ):
        WAYS[way](residual, comm=comm, mode=mode)
    assert bool(senders) == (comm.rank == 0)
