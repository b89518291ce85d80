"""On a device too, the cross entropy in a model's own loss counts by its divisor."""

import copy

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


def test_a_label_is_first_ignored_in_the_last_batch(device):
    positions = [0, 1, 2] * 13 + [0]
    positions[-3] = 3
    loader = DataLoader([{"x": torch.randn(4), "position": position} for position in positions], 8)
    model = Positions(4, 3)
    plain = copy.deepcopy(model)
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for batch in loader:
        optimizer.zero_grad()
        plain(**batch)["loss"].backward()
        optimizer.step()
    options = {"mode": "allreduce", "split_batches": True, "optimizer": "sgd", "lr": 0.1, "epochs": 1, "verbose": False}
    nnlo.fit(model, loader, device=device.type, comm=VirtualWorld(4), **options)
    torch.testing.assert_close(model.cpu().state_dict(), plain.state_dict())
