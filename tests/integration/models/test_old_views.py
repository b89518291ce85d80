"""A step or loss that uses a view of a weight from before `fit` is refused, and no other program is."""

from __future__ import annotations

import subprocess
import sys

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import nnlo
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import OptionsError

X = torch.linspace(-1, 1, 64).reshape(16, 4)
OPTIONS = {"optimizer": "sgd", "lr": 0.1, "batch": 8, "epochs": 1, "verbose": False}
FAULT = "view of a weight"
SCRIPT = f"""
import gc, nnlo.errors, torch
model = torch.nn.Linear(4, 4)
view = model.weight.detach()
x = torch.ones(16, 4)
for name in ("first", "second", "frozen"):
    if name == "frozen":
        gc.freeze()
    try:
        nnlo.fit(model, (x, x), loss=lambda output, y: (output @ view - y).square().mean(), **{OPTIONS})
    except nnlo.errors.OptionsError as error:
        print(error)
"""


def is_refused(model, **options):
    try:
        nnlo.fit(model, (X, X), (X, X), **OPTIONS, **options)
    except OptionsError as error:
        if FAULT in str(error):
            return True
        raise
    return False


def plain_step(model, batch):
    return F.mse_loss(model(batch[0]), batch[1])


@pytest.mark.parametrize("place", ["step", "validation_step", "loss", "model"])
@pytest.mark.parametrize(
    "take", [torch.detach, lambda weight: weight.data[:], lambda weight: nn.Parameter(weight.data)]
)
def test_an_old_view_is_refused_wherever_it_is_used(place, take):
    model = nn.Linear(4, 4)
    view = take(model.weight)
    options = {"loss": "mse"}
    if place == "model":
        model.register_forward_hook(lambda module, inputs, output: output @ view)
    elif place == "loss":
        options = {"loss": lambda output, y: F.mse_loss(output @ view, y)}
    else:
        options = {"step": plain_step, place: lambda model, batch: F.mse_loss(model(batch[0]) @ view.T, batch[1])}
    assert is_refused(model, **options)


def test_a_buffer_that_is_a_view_is_refused():
    model = nn.Linear(4, 4)
    model.register_buffer("target", model.weight.detach())
    assert is_refused(model, step=lambda model, batch: (model(batch[0]) @ model.target).square().mean())


def test_a_constant_beside_a_weight_in_one_storage_is_accepted():
    model = nn.Linear(4, 4)
    before, model.weight.data, after = torch.ones(3, 4, 4)
    assert not is_refused(model, loss=lambda output, y: F.mse_loss(output @ before, y @ after))


@pytest.mark.parametrize("split_batches", [False, True])
def test_virtual_ranks_refuse_a_view_of_the_original(split_batches):
    model = nn.Linear(4, 4)
    view = model.weight.detach()
    options = {"comm": VirtualWorld(3), "split_batches": split_batches, "validation_step": plain_step}
    assert is_refused(model, step=lambda model, batch: (model(batch[0]) @ view).square().mean(), **options)


class StraightThrough(torch.autograd.Function):
    @staticmethod
    def forward(context, weight):
        return weight

    @staticmethod
    def backward(context, gradient):
        return gradient


def keep_view(model):
    model.latest = model.weight.detach()
    return model.latest


@pytest.mark.parametrize(
    "take",
    [
        lambda model: model.weight.detach(),
        lambda model: model.weight.data.T,
        lambda model: model.state_dict()["weight"],
        lambda model: torch.cat(model.weight.chunk(2)),
        lambda model: StraightThrough.apply(model.weight),
        lambda model: torch.ones_like(model.unused).to(model.unused),
        keep_view,
    ],
)
def test_new_views_and_unused_old_ones_are_accepted(take):
    model = nn.Linear(4, 4)
    model.unused = model.weight.detach()
    held = {"state": model.state_dict(), "copy": model.weight.detach().clone(), "norms": []}

    class Watcher(nnlo.Callback):
        def on_epoch_end(self, epoch, logs=None):
            held["norms"].append(held["state"]["weight"].norm())

    def step(model, batch):
        return F.mse_loss(model(batch[0]) @ take(model) @ held["copy"], batch[1])

    assert not is_refused(model, step=step, callbacks=[Watcher()])
    assert not is_refused(model, loss=lambda output, y: F.mse_loss(output @ held["copy"], y), split_batches=True)
    assert len(held["norms"]) == 1


@pytest.mark.slow
def test_every_fit_of_a_fresh_process_refuses_the_view(tmp_path):
    result = subprocess.run([sys.executable, "-c", SCRIPT], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert result.stdout.count(FAULT) == 3
