"""Models that hold the addresses of their weights, as a CUDA graph does, or that move them, as cuDNN does."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from nnlo.comm.virtual import VirtualWorld
from nnlo.model.inspect.state import SavedState, find_state_changes
from tests.support.addresses import X, Y, assert_same_model, fit, make_odd_model, train_in_loop, train_plainly


def pin_like_a_graph(model):
    """Replace `forward`, as `make_graphed_callables` does, by one that works only at the present addresses."""
    forward = model.forward

    def list_addresses():
        return [tensor.data_ptr() for tensor in model.state_dict().values()]

    captured = list_addresses()

    def replay(x):
        assert list_addresses() == captured
        return forward(x)

    model.forward = replay
    return lambda: list_addresses() == captured


@pytest.mark.parametrize("options", [{}, {"mode": "downpour"}, {"ema": 0.5}], ids=str)
def test_fit_trains_and_validates_at_the_addresses_of_a_graph(options):
    model = make_odd_model()
    expected = copy.deepcopy(model)
    expected_score = fit(expected, "cpu", **options)
    has_stayed = pin_like_a_graph(model)
    assert fit(model, "cpu", **options) == pytest.approx(expected_score)
    assert_same_model(model, expected if options else train_plainly(make_odd_model()))
    assert has_stayed()


def test_a_custom_loop_trains_at_the_addresses_of_a_graph():
    model = make_odd_model()
    has_stayed = pin_like_a_graph(model)
    train_in_loop(model, "cpu")
    assert_same_model(model, train_plainly(make_odd_model()))
    assert has_stayed()


class Recurrent(nn.Module):
    def __init__(self, change):
        super().__init__()
        self.rnn = nn.GRU(5, 3).double()
        self.change = change

    def forward(self, x):
        with torch.no_grad():
            for weights in self.rnn.parameters():
                self.change(weights)
        return self.rnn(x[None])[0][0]


def flatten(weights):
    weights.set_(weights.clone())


def clamp(weights):
    weights.clamp_(-9, 9)


def assign(weights):
    weights.data = weights.clamp(-9, 9)


@pytest.mark.parametrize(("change", "count"), [(flatten, 0), (clamp, 4), (assign, 4)])
def test_moving_recurrent_weights_is_no_change_but_a_clamp_that_is_not_yet_active_is(change, count):
    model = Recurrent(change)
    with SavedState(model) as state:
        assert len(find_state_changes(state, lambda: model(X)).mutated) == count


@pytest.mark.parametrize("ranks", [1, 3])
def test_recurrent_weights_that_move_in_each_pass_are_trained_and_validated(ranks):
    model = Recurrent(flatten)
    plain = train_plainly(copy.deepcopy(model))
    score = fit(model, "cpu", comm=VirtualWorld(ranks) if ranks > 1 else None)
    assert_same_model(model, plain)
    assert score == pytest.approx(F.cross_entropy(plain(X), Y).item())
