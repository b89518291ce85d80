"""TF32 neither makes the trial compute a right program's batches whole, nor hides a loss that relates samples."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld


@pytest.fixture(autouse=True)
def tf32():
    torch.backends.cuda.matmul.allow_tf32 = True
    yield
    torch.backends.cuda.matmul.allow_tf32 = False


@pytest.mark.parametrize("factor", [0.0, 0.01])
def test_only_a_loss_that_relates_samples_is_computed_whole(factor, device, caplog):
    def step(model, batch):
        output = model(batch[0])
        loss = F.cross_entropy(output, batch[1])
        return loss + factor * output.softmax(1).mean(0).square().sum() if factor else loss

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 256), nn.Tanh(), nn.Linear(256, 16))
    data = (3 * torch.randn(20, 64), torch.randint(16, (20,)))
    nnlo.fit(model, data, step=step, batch=20, epochs=1, device=str(device), comm=VirtualWorld(3), verbose=False)
    assert ("each batch whole" in caplog.text) == bool(factor)
    assert torch.backends.cuda.matmul.allow_tf32
