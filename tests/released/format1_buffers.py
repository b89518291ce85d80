"""The training behind format1_buffers.tar.xz, which commit e32334c wrote. Its model has constant buffers.

The archive has a checkpoint after one epoch in each mode, and the weights two epochs later.
"""

from pathlib import Path

import torch
from torch import nn

from nnlo import Algo, Data, ModelBuilder, MPIManager
from nnlo.comm.virtual import VirtualWorld

ARCHIVE = Path(__file__).with_name("format1_buffers.tar.xz")
MODES = {"downpour": {"synchronous": True}, "allreduce": {}, "dsgd": {}}


class Waves(Data):
    def generate_data(self):
        for rows in torch.arange(48).split(8):
            yield torch.outer(rows, torch.arange(1.0, 5.0)).sin().numpy(), (rows % 3).numpy()


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.offset = nn.Parameter(torch.ones(4), requires_grad=False)
        self.norm = nn.BatchNorm1d(4)
        self.head = nn.Linear(4, 3)
        self.register_buffer("scale", torch.arange(1.0, 5.0))
        self.register_buffer("order", torch.tensor([2, 0, 3, 1]), persistent=False)

    def prepare(self, x):
        return x[:, self.order] * self.scale + self.offset

    def forward(self, x):
        return self.head(self.norm(self.prepare(x)))


class Builder(ModelBuilder):
    def build_model(self):
        return Net()


def train(mode, epochs, **keywords):
    algo = Algo("sgd", lr=0.1, mode=mode, **MODES[mode])
    manager = MPIManager(VirtualWorld(3), Waves(8), algo, Builder(), epochs, [], [], output=None, **keywords)
    manager.train()
    return manager
