"""Real ranks resume with another schedule."""

import tempfile

import pytest

from tests.mpi.bodies import bodies_test
from tests.support.loops import assert_close
from tests.support.schedules import Script, train_plainly

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(3,), seconds=90, others=())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("interface", ["fit", "loop"])
def body_split_batches(comm, interface):
    first, second = (Script("OneCycleLR", epochs, interval="step") for epochs in (2, 4))
    with tempfile.TemporaryDirectory() as own:
        folder = comm.bcast(own)
        for script in (first, second):
            weights = getattr(script, interface)(folder, comm=comm, split_batches=True)
        comm.barrier()
    assert_close(weights, train_plainly(first, second))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("interface", ["fit", "loop"])
def body_a_server_and_a_worker(comm, interface):
    first, second = Script("CosineAnnealingLR", 2), Script("CosineAnnealingLR", 4, lr=0.05)
    pair = comm.Split(comm.rank // 2)
    with tempfile.TemporaryDirectory() as own:
        folder = pair.bcast(own)
        for script in (first, second):
            weights = getattr(script, interface)(folder, comm=pair, mode="downpour")
        comm.barrier()
    pair.Free()
    if comm.rank:
        assert_close(weights, train_plainly(first, second))
