"""A step or loss that uses a view of a weight from before `fit` gets a warning, and no other program does."""

from __future__ import annotations

import subprocess
import sys

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import nnlo
from nnlo.comm.virtual.world import VirtualWorld

X = torch.linspace(-1, 1, 64).reshape(16, 4)
OPTIONS = {"optimizer": "sgd", "lr": 0.1, "batch": 8, "epochs": 1, "verbose": False}
WARNING = "view of a weight"
SCRIPT = f"""
import gc, sys, nnlo, torch
model = torch.nn.Linear(4, 4)
view = model.weight.detach()
x = torch.ones(16, 4)
for name in ("first", "second", "frozen"):
    if name == "frozen":
        gc.freeze()
    print("fit", name, file=sys.stderr, flush=True)
    nnlo.fit(model, (x, x), loss=lambda output, y: (output @ view - y).square().mean(), **{OPTIONS})
"""


def count_warnings(model, **options):
    history = nnlo.fit(model, (X, X), (X, X), **OPTIONS, **options)
    return sum(WARNING in text for text in history.get("warnings", ()))


def plain_step(model, batch):
    return F.mse_loss(model(batch[0]), batch[1])


@pytest.mark.parametrize("place", ["step", "validation_step", "loss", "model"])
@pytest.mark.parametrize(
    "take", [torch.detach, lambda weight: weight.data[:], lambda weight: nn.Parameter(weight.data)]
)
def test_an_old_view_gets_one_warning_wherever_it_is_used(place, take):
    model = nn.Linear(4, 4)
    view = take(model.weight)
    options = {"loss": "mse"}
    if place == "model":
        model.register_forward_hook(lambda module, inputs, output: output @ view)
    elif place == "loss":
        options = {"loss": lambda output, y: F.mse_loss(output @ view, y)}
    else:
        options = {"step": plain_step, place: lambda model, batch: F.mse_loss(model(batch[0]) @ view.T, batch[1])}
    assert count_warnings(model, **options) == 1


def test_a_buffer_that_is_a_view_gets_a_warning():
    model = nn.Linear(4, 4)
    model.register_buffer("target", model.weight.detach())
    assert count_warnings(model, step=lambda model, batch: (model(batch[0]) @ model.target).square().mean()) == 1


def test_a_constant_beside_a_weight_in_one_storage_gets_no_warning():
    model = nn.Linear(4, 4)
    before, model.weight.data, after = torch.ones(3, 4, 4)
    assert count_warnings(model, loss=lambda output, y: F.mse_loss(output @ before, y @ after)) == 0


@pytest.mark.parametrize("split_batches", [False, True])
def test_virtual_ranks_warn_of_a_view_of_the_original(split_batches):
    model = nn.Linear(4, 4)
    view = model.weight.detach()
    options = {"comm": VirtualWorld(3), "split_batches": split_batches, "validation_step": plain_step}
    assert count_warnings(model, step=lambda model, batch: (model(batch[0]) @ view).square().mean(), **options) == 1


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
def test_new_views_and_unused_old_ones_get_no_warning(take):
    model = nn.Linear(4, 4)
    model.unused = model.weight.detach()
    held = {"state": model.state_dict(), "copy": model.weight.detach().clone(), "norms": []}

    class Watcher(nnlo.Callback):
        def on_epoch_end(self, epoch, logs=None):
            held["norms"].append(held["state"]["weight"].norm())

    def step(model, batch):
        return F.mse_loss(model(batch[0]) @ take(model) @ held["copy"], batch[1])

    assert count_warnings(model, step=step, callbacks=[Watcher()]) == 0
    assert count_warnings(model, loss=lambda output, y: F.mse_loss(output @ held["copy"], y), split_batches=True) == 0
    assert len(held["norms"]) == 1


@pytest.mark.slow
def test_every_fit_of_a_fresh_process_warns(tmp_path):
    result = subprocess.run([sys.executable, "-c", SCRIPT], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert [part.count(WARNING) for part in ("\n" + result.stderr).split("\nfit ")[1:]] == [1, 1, 1]
