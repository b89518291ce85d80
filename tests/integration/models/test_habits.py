"""Habits of plain torch code around `fit`: each gives a plain loop's weights, or is refused or warned of."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError, TrainingError
from nnlo.logs import LOG
from tests.support.hooks import BATCHES, AfterEpoch, fit, make_model, sgd, train_plainly, with_step_hooks


def of_outer_model(outer):
    return lambda _: torch.optim.Adagrad(outer.parameters(), 0.1, initial_accumulator_value=0.5)


def with_groups_by_id(outer):
    slow = {id(outer[0].weight)}

    def create(model):
        groups = [{"params": [], "lr": 0.001}, {"params": []}]
        for parameter in model.parameters():
            groups[id(parameter) not in slow]["params"].append(parameter)
        return torch.optim.SGD(groups, 0.1)

    return create


def freezing(outer):
    def create(model):
        model[0].requires_grad_(False)
        return sgd(model)

    return create


def with_hook_that_assigns(outer):
    def shrink(parameter):
        parameter.grad = 0.1 * parameter.grad

    outer[0].weight.register_post_accumulate_grad_hook(shrink)
    return sgd


@pytest.mark.parametrize("mode", ["downpour", "allreduce"])
@pytest.mark.parametrize(
    "habit", [of_outer_model, with_groups_by_id, with_step_hooks, freezing, with_hook_that_assigns]
)
def test_optimizers_and_hooks_act_on_the_model_itself(habit, mode):
    model = make_model()
    fit(model, optimizer=habit(model), mode=mode)
    plain = make_model()
    torch.testing.assert_close(model.state_dict(), train_plainly(plain, habit(plain)(plain)))


def test_optimizer_functions_that_cannot_be_called_twice_are_refused():
    model = make_model()
    optimizer = sgd(model)
    with pytest.raises(OptionsError, match="the same object each time"):
        fit(model, optimizer=lambda _: optimizer)
    assert optimizer.param_groups[0]["params"][0] is model[0].weight
    with pytest.raises(OptionsError, match="adds hooks"):
        fit(model, optimizer=lambda own: own[0].register_forward_hook(print) and sgd(own))
    assert not model[0]._forward_hooks
    model[0].requires_grad_(False)
    with pytest.raises(OptionsError, match=r"unfreezes '0\.bias'"):
        fit(model, optimizer=lambda own: sgd(own.requires_grad_()))
    assert not model[0].bias.requires_grad


def test_a_step_within_the_backward_pass_is_refused():
    model = make_model()
    optimizer = sgd(model[0])
    model[0].weight.register_post_accumulate_grad_hook(lambda _: optimizer.step())
    with pytest.raises(TrainingError, match=r"hook steps '0\.weight'"):
        fit(model)


def test_a_callback_with_only_on_train_begin_is_not_blamed_for_the_training():
    class Begin(nnlo.Callback):
        def on_train_begin(self, logs):
            self.manager.lr = 0.05

    model, plain = make_model(), make_model()
    fit(model, val_data=BATCHES, optimizer="sgd", callbacks=[Begin()], epochs=2)
    optimizer = torch.optim.SGD(plain.parameters(), 0.05)
    train_plainly(plain, optimizer)
    torch.testing.assert_close(model.state_dict(), train_plainly(plain, optimizer))


class ScalingCollate:
    factor = 1.0

    def __call__(self, samples):
        x, y = torch.utils.data.default_collate(samples)
        return self.factor * x, y


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda manager, collate: setattr(collate, "factor", 3.0), r"'collate_fn\.factor': batches are read ahead"),
        (lambda manager, collate: manager.model[0].weight.register_hook(torch.sign), r"changed '0\.hooks'"),
        (lambda manager, collate: manager.optimizer.state.clear(), "only the settings"),
        (lambda manager, collate: setattr(manager.optimizer, "state", {}), "only the settings"),
        (lambda manager, collate: manager.optimizer.register_step_pre_hook(print), "only the settings"),
    ],
)
def test_changes_of_a_callback_that_would_stay_on_rank_0_are_refused(change, message):
    data = DataLoader(BATCHES.dataset, 6, collate_fn=ScalingCollate())
    with pytest.raises(TrainingError, match=message):
        fit(make_model(), data, callbacks=[AfterEpoch(partial(change, collate=data.collate_fn))])


def test_a_partial_of_cross_entropy_is_weighted_as_the_class():
    loss = partial(F.cross_entropy, weight=torch.tensor([1.0, 5, 2, 3]), ignore_index=2)
    model, plain = make_model(), make_model()
    fit(model, DataLoader(BATCHES.dataset, 3), loss=loss, mode="allreduce", comm=VirtualWorld(3))
    torch.testing.assert_close(model.state_dict(), train_plainly(plain, sgd(plain), loss))


def test_two_values_and_ready_batches_are_refused():
    with pytest.raises(OptionsError, match="lr and learning_rate are the same"):
        fit(make_model(), lr=0.1, learning_rate=0.2)
    with pytest.raises(OptionsError, match=r"train_data .* look like batches"):
        fit(make_model(), list(BATCHES))


def test_what_is_given_in_vain_is_warned_of(monkeypatch):
    said = []
    monkeypatch.setattr(LOG, "warning", lambda text, *values: said.append(text % values))
    fit(make_model(), list(BATCHES.dataset), val_data=BATCHES, batch=6, validate_every=0)
    assert not said
    fit(make_model(), batch=8, validate_every=2, validation_step=lambda model, batch: model(batch[0]).mean())
    assert [text.split(" is given")[0] for text in said] == [
        "--batch 8 replaces the batch_size 6 of train_data: give only one",
        "--validate-every",
        "a validation step",
    ]


def test_an_old_view_of_a_weight_is_refused_only_if_it_is_used():
    model, plain = make_model(), make_model()
    for own in (model, plain):
        nn.utils.spectral_norm(own[0])  # whose `weight` is such a view, until the first forward pass
    plain.load_state_dict(model.state_dict())
    view = model[2].weight.detach()
    fit(model)
    torch.testing.assert_close(view, train_plainly(plain, sgd(plain))["2.weight"])
    with pytest.raises(OptionsError, match="view of a weight"):
        fit(model, loss=lambda output, y: F.cross_entropy(output + view[:, 0], y))
