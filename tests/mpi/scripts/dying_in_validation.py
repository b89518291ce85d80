"""Rank 1 dies in the middle of a shared validation. Rank 0 prints the lost ranks, and whether each score is right."""

import os
import signal

import pytest
import torch

import nnlo
from nnlo.reporting.profiling import timeline


def die(module, inputs):
    if nnlo.rank() == 1 and not module.training and nnlo.get_worker_info().step:
        os.kill(os.getpid(), signal.SIGKILL)


timeline._LONG_VALIDATION = 0.0  # so that the log explains the validation's ranks, on any machine
torch.manual_seed(0)
X = torch.randn(90, 5)
Y = X.argmax(1)
model = torch.nn.Linear(5, 5)
model.register_forward_pre_hook(die)
history = nnlo.fit(model, (X, Y), (X, Y), split_batches=True, share_validation=True, batch=10, lr=0, epochs=3)
if nnlo.rank() == 0:
    expected = pytest.approx(torch.nn.functional.cross_entropy(model(X), Y).item())
    print(len(history["lost"]), [entry["val_loss"] == expected for entry in history["epochs"]])
