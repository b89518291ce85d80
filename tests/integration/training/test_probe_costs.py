"""The probes and the trials cost a few steps on any number of ranks: far less than 3 % of a job of 1,000 steps."""

import sys
from collections import Counter

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld

PART = 32
EPOCHS = 3
STEPS = 2


class Net(nn.Module):
    """With a class of the user's, the trial is repeated in each epoch."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 2)

    def forward(self, x):
        return self.layer(x)


@pytest.mark.parametrize("workers", [2, 16])
def test_the_model_computes_few_samples_outside_the_training(workers):
    rows = Counter()

    def note(frame, event, _):  # a hook's counts would be undone with the probes
        if event == "call" and frame.f_code is Net.forward.__code__:
            rows[frame.f_locals["self"]] += len(frame.f_locals["x"])

    x = torch.randn(STEPS * PART * workers, 4)
    options = {"batch": PART * workers, "epochs": EPOCHS, "comm": VirtualWorld(workers + 1), "verbose": False}
    sys.setprofile(note)
    try:
        nnlo.fit(Net(), (x, x[:, :2].argmax(1)), **options)
    finally:
        sys.setprofile(None)
    assert len(rows) == workers
    extra_steps = max(rows.values()) / PART - EPOCHS * STEPS
    assert extra_steps < 9
