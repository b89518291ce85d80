"""On a device, the check of a model's own loss leaves its warning to the end of the run."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld


class Positions(nn.Linear):
    """Ignores the position 3, which lies behind the text."""

    def forward(self, x, position):
        return {"loss": F.cross_entropy(super().forward(x), position, ignore_index=3)}


@pytest.mark.parametrize(("last", "is_warned"), [(2, False), (3, True)])
def test_an_ignored_label_in_the_last_batch_is_noticed(device, last, is_warned):
    positions = [0, 1, 2] * 13 + [0]
    positions[-3] = last
    samples = [{"x": torch.randn(4), "position": position} for position in positions]
    options = {"mode": "allreduce", "split_batches": True, "epochs": 1, "verbose": False}
    history = nnlo.fit(Positions(4, 3), DataLoader(samples, 8), device=device.type, comm=VirtualWorld(4), **options)
    assert any("a divisor of its own" in warning for warning in history.get("warnings", [])) == is_warned
