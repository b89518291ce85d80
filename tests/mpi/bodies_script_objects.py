"""A script's objects, and a Lightning module's counters, on real ranks."""

import tempfile

import pytest
from torch.testing import assert_close

from tests.support.lightning import fit_recording
from tests.support.script_objects import Script


def body_split_batches_resume_and_finish(comm):
    with tempfile.TemporaryDirectory() as folder:
        options = {"split_batches": True, "checkpoint": comm.bcast(folder), "restore": "auto", "comm": comm}
        for epochs in (1, 3, 3):
            script = Script("one cycle", interval="step")
            if comm.rank:
                script.optimizer.state.clear()
            assert_close(
                script.fit(epochs, **options).state(), Script("one cycle", interval="step").loop(epochs).state()
            )


@pytest.mark.parametrize(("mode", "steps"), [("downpour", 9), ("easgd", 7), ("dsgd", 6)])
def body_all_ranks_get_the_state(comm, mode, steps):
    with tempfile.TemporaryDirectory() as folder:
        options = {"mode": mode, "checkpoint": comm.bcast(folder), "restore": "auto", "comm": comm}
        state = Script().fit(2, **options).state()
        assert_close(Script().fit(2, **options).state(), state)
    assert_close(state, comm.bcast(state))
    assert (state[1][0]["step"], state[3]) == (steps, 3)


def body_lightning_counts(comm):
    assert fit_recording(epochs=2, split_batches=True, comm=comm)[-6:] == [(step // 3, step) for step in range(6)]


def body_the_slices_of_servers_are_joined(comm):
    assert_close(Script().fit(2, n_servers=2, comm=comm).state(), Script().loop(2).state())
