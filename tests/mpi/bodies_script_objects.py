"""A script's objects and random numbers on real ranks."""

import tempfile

import pytest
import torch
from torch.testing import assert_close

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.loops import Alone, running
from tests.support.script_objects import Script, train_wrapped
from tests.support.wrappers import Delegating, WithList

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(3,), seconds=90, others=())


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


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("mode", "steps"), [("downpour", 9), ("easgd", 7), ("dsgd", 6)])
def body_all_ranks_get_the_state(comm, mode, steps):
    with tempfile.TemporaryDirectory() as folder:
        options = {"mode": mode, "checkpoint": comm.bcast(folder), "restore": "auto", "comm": comm}
        state = Script().fit(2, **options).state()
        assert_close(Script().fit(2, **options).state(), state)
    assert_close(state, comm.bcast(state))
    assert (state[1][0]["step"], state[3]) == (steps, 3)


def body_the_slices_of_servers_are_joined(comm):
    assert_close(Script().fit(2, n_servers=2, comm=comm).state(), Script().loop(2).state())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("splits", [True, False])
def body_a_wrapper_and_nested_schedulers_resume(comm, splits):
    kind, options = (WithList, {"split_batches": True}) if splits else (Delegating, {"n_processes": 2})
    with tempfile.TemporaryDirectory() as folder:
        options |= {"checkpoint": comm.bcast(folder), "restore": "auto", "comm": comm}
        for epochs in (1, 3):
            script = Script("nested", kind).loop(comm.rank)
            group = script.optimizer.param_groups[0]
            assert_close(script.fit(epochs, **options).loop(2).state(), Script("nested", kind).loop(epochs + 2).state())
            assert script.optimizer.param_groups[0] is group


def body_a_loop_resumes_with_a_wrapper_that_has_no_state_dict(comm):
    with tempfile.TemporaryDirectory() as folder:
        for epochs in (1, 3):
            with running(comm, split_batches=True, checkpoint=comm.bcast(folder), restore="auto") as run:
                weights = train_wrapped(run, WithList, epochs, seed=comm.rank)
            assert_close(weights, train_wrapped(Alone(), WithList, epochs))


@pytest.mark.parametrize("rows", [2, 7])
def body_predictions_have_new_noise_and_keep_the_ranks_alike(comm, rows):
    def draw():
        model = torch.nn.Identity()
        return nnlo.predict(model, torch.zeros(rows, 1), step=lambda _, x: torch.rand_like(x), batch=2, comm=comm)

    torch.manual_seed(0)
    first = draw()
    assert len(torch.cat([first, draw()]).unique()) == 2 * rows
    assert len(set(comm.allgather(torch.rand(()).item()))) == 1
    torch.manual_seed(0)
    assert torch.equal(draw(), first)
