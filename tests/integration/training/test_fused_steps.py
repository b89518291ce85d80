"""`fit` runs the user's Adam, AdamW and SGD fused. Each case is compared bit by bit with a plain loop."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim import SGD, Adam, AdamW

import nnlo
from nnlo.optim.fusing import FusedSteps
from tests.support import loops

BATCHES = list(loops.batches(8, 32))


def train_plainly(model, optimizer, epochs=1, step=loops.classify, batches=BATCHES):
    for batch in batches * epochs:
        optimizer.zero_grad()
        step(model, batch).backward()
        optimizer.step()
    return model.state_dict()


def fit(model, optimizer, epochs=1, step=loops.classify, **options):
    nnlo.fit(model, loops.batches(8, 32), optimizer=optimizer, step=step, epochs=epochs, verbose=False, **options)
    return model.state_dict()


def expect(create, epochs=1, **settings):
    model = loops.network()
    return train_plainly(model, create(model.parameters(), **settings), epochs)


@pytest.fixture
def kernels(monkeypatch):
    """The numbers of parameters in the calls of torch's fused kernels, except in nnlo's trials of a single vector."""
    calls = []

    def count(kernel, parameters, *arguments, **keywords):
        if len(parameters) > 1:
            calls.append(len(parameters))
        kernel(parameters, *arguments, **keywords)

    for name in ("_fused_adam_", "_fused_adamw_", "_fused_sgd_"):
        monkeypatch.setattr(torch, name, partial(count, getattr(torch, name)))
    return calls


OPEN = {
    "adamw": partial(AdamW, lr=0.01),
    "adam": partial(Adam, lr=0.01, weight_decay=0.1, amsgrad=True, maximize=True),
    "sgd": partial(SGD, lr=0.1, momentum=0.9, dampening=0.5, weight_decay=0.1),
}


@pytest.mark.parametrize("as_function", [False, True])
@pytest.mark.parametrize("name", OPEN)
def test_an_open_choice_is_fused(name, as_function, kernels):
    model = loops.network()
    state = fit(
        model, (lambda model: OPEN[name](model.parameters())) if as_function else OPEN[name](model.parameters())
    )
    assert kernels == [4] * len(BATCHES)
    loops.assert_same(state, expect(OPEN[name], fused=True))


class Subclass(AdamW):
    pass


def with_hook(parameters):
    optimizer = AdamW(parameters)
    optimizer.register_step_pre_hook(lambda *_: None)
    return optimizer


@pytest.mark.parametrize(
    ("create", "options"),
    [
        (AdamW, {"fused": False}),
        (partial(AdamW, fused=False), {}),
        (partial(AdamW, foreach=False), {}),
        (partial(AdamW, foreach=True), {}),
        (partial(AdamW, lr=torch.tensor(2.0**-7)), {}),
        (Subclass, {}),
        (with_hook, {}),
    ],
    ids=["option", "fused", "no foreach", "foreach", "tensor", "subclass", "hook"],
)
def test_any_other_choice_stays(create, options, kernels):
    model = loops.network()
    loops.assert_close(fit(model, create(model.parameters()), **options), expect(create))
    assert not kernels


def test_a_step_that_calls_its_optimizer_stays_unfused(kernels):
    def step(model, batch, optimizer):
        optimizer.zero_grad()
        (loss := loops.classify(model, batch)).backward()
        optimizer.step()
        return loss

    loops.assert_same(fit(loops.network(), loops.adamw, step=step), expect(AdamW, lr=0.01))
    assert not kernels


def test_the_server_of_a_custom_loop_stays_unfused(kernels):
    with loops.running(mode="downpour") as run:
        loops.train(run, loops.network(), loops.batches(8), loops.adamw)
    assert not kernels


@pytest.mark.parametrize(("dtype", "is_fused"), [(torch.float64, True), (torch.bfloat16, False)])
def test_only_wide_types_are_fused(dtype, is_fused, kernels):
    def step(model, batch):
        return F.cross_entropy(model(batch[0].to(dtype)), batch[1])

    model, plain = loops.network().to(dtype), loops.network().to(dtype)
    state = fit(model, loops.momentum_sgd(model), step=step)
    assert bool(kernels) == is_fused
    loops.assert_close(state, train_plainly(plain, loops.momentum_sgd(plain), step=step))


def test_sgd_is_unfused_only_in_the_step_in_which_a_head_gets_its_first_gradient(kernels):
    def step(model, batch):
        return loops.classify(model, batch) + (model.late.square().sum() if batch[2][0] >= 16 else 0)

    model, plain = loops.network(), loops.network()
    model.late, plain.late = nn.Parameter(torch.ones(2)), nn.Parameter(torch.ones(2))
    state = fit(model, OPEN["sgd"](model.parameters()), step=step)
    assert len(kernels) == len(BATCHES) - 1
    loops.assert_close(state, train_plainly(plain, OPEN["sgd"](plain.parameters()), step=step))


@pytest.mark.parametrize("fused", [None, True])
@pytest.mark.parametrize("name", OPEN)
def test_the_object_goes_on_in_a_plain_loop_also_in_channels_last(name, fused):
    results = []
    for middle in (fit, train_plainly):
        torch.manual_seed(0)
        model = loops.network(nn.Unflatten(1, (2, 2, 2)), nn.Conv2d(2, 8, 2), nn.Flatten())
        model.to(memory_format=torch.channels_last)
        optimizer = OPEN[name](model.parameters())
        train_plainly(model, optimizer)
        optimizer.param_groups[0]["fused"] = fused if middle is fit else None
        middle(model, optimizer)
        assert optimizer.param_groups[0]["fused"] is (fused if middle is fit else None)
        optimizer.param_groups[0]["fused"] = None
        results.append((train_plainly(model, optimizer), optimizer.state_dict()["state"]))
    torch.testing.assert_close(*results)


@pytest.mark.parametrize("mode", ["split", "downpour"])
@pytest.mark.parametrize("fused", [True, False])
def test_a_run_resumes_as_it_was_trained(fused, mode, tmp_path):
    saving = {"checkpoint": tmp_path, "restore": "auto", "mode": mode}
    fit(loops.network(), loops.adamw, fused=fused, **saving)
    for epochs in (2, 3):
        loops.assert_same(
            fit(loops.network(), loops.adamw, epochs, **saving), expect(AdamW, epochs, lr=0.01, fused=fused)
        )


@pytest.mark.parametrize("name", OPEN)
def test_a_skipped_step_changes_nothing(name):
    parameter = nn.Parameter(torch.ones(3))
    optimizer = OPEN[name]([parameter])
    steps = FusedSteps(optimizer, {parameter}, may_choose=True)
    assert steps.can_skip == (name != "sgd")
    parameter.grad = torch.ones(3)
    steps.step()
    before = [tensor.clone() for tensor in (parameter, *optimizer.state[parameter].values())]
    assert steps.can_skip
    steps.step(found_inf=torch.ones(()))
    loops.assert_same([parameter, *optimizer.state[parameter].values()], before)
