"""Each tensor of a model's extra state comes back where it was: on the device, or on the CPU."""

import pytest
import torch
from torch import nn

from nnlo.comm.virtual import VirtualWorld
from tests.support.stateful import FLIPPED, build, fit, score


class Centering(nn.Module):
    """Keeps a running mean on the device of its inputs, and counts its batches on the CPU."""

    def __init__(self):
        super().__init__()
        self.mean = None
        self.batches = torch.zeros(1)

    def get_extra_state(self):
        return {"mean": self.mean, "batches": self.batches}

    def set_extra_state(self, state):
        self.mean = state["mean"]
        self.batches = state["batches"]

    def forward(self, x):
        if self.mean is None:
            self.mean = torch.zeros(8, device=x.device)
        if self.training:
            self.mean = 0.8 * self.mean + 0.2 * x.mean(0)
            self.batches = self.batches + torch.ones(1)
        return x - self.mean


def list_losses(history):
    return [epoch["val_loss"] for epoch in history["epochs"]]


@pytest.mark.parametrize(
    "options", [{"mode": "downpour"}, {"mode": "allreduce"}, {"restore_best_weights": True}], ids=str
)
def test_a_master_validates_as_on_the_cpu(device, options):
    on_cpu = build(Centering)
    expected = fit(on_cpu, FLIPPED, comm=VirtualWorld(3), **options)
    model = build(Centering)
    history = fit(model, FLIPPED, comm=VirtualWorld(3), device=str(device), **options)
    assert list_losses(history) == pytest.approx(list_losses(expected), rel=1e-4)
    assert score(model) == pytest.approx(score(on_cpu), rel=1e-4)


def test_a_resumed_run_goes_on_as_an_unbroken_one(device, tmp_path):
    expected = fit(build(Centering), device=str(device))
    fit(build(Centering), epochs=1, device=str(device), checkpoint=tmp_path)
    history = fit(build(Centering), device=str(device), checkpoint=tmp_path, restore="auto")
    assert list_losses(history) == pytest.approx(list_losses(expected), rel=1e-6)
