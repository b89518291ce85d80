"""A custom loop trains and resumes with optimizers that hold other optimizers, as plain torch does."""

import pytest
import torch
from torch.testing import assert_close

from nnlo.loop.objects import OUTSIDE_LOOP, LoopObjects
from nnlo.loop.optimizer_state import OptimizerState
from tests.support.loops import Alone, running
from tests.support.script_objects import train_wrapped
from tests.support.wrappers import WRAPPERS, Delegating, Lookahead, Stateless, Uninitialized, WithList, WithOwnFormat


class WithOwnGroups(Lookahead):
    def set_up(self):
        torch.optim.Optimizer.__init__(self, self.inner.param_groups[0]["params"], {"lr": 1.0})


@pytest.mark.parametrize("kind", [*WRAPPERS, Stateless, WithOwnFormat, WithOwnGroups])
def test_a_wrapper_and_its_inner_optimizer_resume(kind, tmp_path):
    for epochs in (1, 3):
        with running(checkpoint=tmp_path, restore="auto") as run:
            weights = train_wrapped(run, kind, epochs)
        assert_close(weights, train_wrapped(Alone(), kind, epochs))


@pytest.mark.parametrize(("mode", "kind"), [("downpour", Uninitialized), ("downpour", WithList), ("local", Stateless)])
def test_a_wrapper_resumes_in_other_modes(mode, kind, tmp_path):
    for epochs in (1, 3):
        with running(mode=mode, checkpoint=tmp_path, restore="auto") as run:
            weights = train_wrapped(run, kind, epochs)
        assert_close(weights, train_wrapped(Alone(), kind, epochs))


def make_wrapper(kind):
    return kind([torch.nn.Parameter(torch.ones(2))], 0.1)


def test_the_state_dict_in_a_checkpoint_of_a_release_is_loaded():
    saved = make_wrapper(Delegating)
    saved.param_groups[0]["lr"] = 0.5
    wrapper = make_wrapper(Delegating)
    OptimizerState(wrapper).load(saved.state_dict())
    assert wrapper.inner.param_groups[0]["lr"] == 0.5


def test_only_numbers_that_have_changed_are_restored():
    saved, wrapper = make_wrapper(Lookahead), make_wrapper(Lookahead)
    saved.rank, wrapper.rank = 0, 1
    state = OptimizerState(saved)
    saved.step()
    OptimizerState(wrapper).load(state.read())
    assert (wrapper.rank, wrapper.steps) == (1, 1)


class Faulty(Lookahead):
    def state_dict(self):
        raise RuntimeError("no state")


def test_a_state_dict_that_raises_ends_the_internal_call():
    objects = LoopObjects()
    objects.add(make_wrapper(Faulty), OUTSIDE_LOOP)
    objects.begin_training()
    with pytest.raises(RuntimeError, match="no state"):
        objects.state_dict()
    assert not objects.is_internal
