"""Makes format1_buffers.tar.xz: checkpoints of a model with constant buffers, and the weights two epochs later.

Run it with the Python of an environment in which commit e32334c is installed.
"""

import tarfile
import tempfile
from pathlib import Path

import torch
from safetensors.torch import save_file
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

    def forward(self, x):
        return self.head(self.norm(x[:, self.order] * self.scale + self.offset))


class Builder(ModelBuilder):
    def build_model(self):
        return Net()


def train(mode, epochs, **keywords):
    algo = Algo("sgd", lr=0.1, mode=mode, **MODES[mode])
    manager = MPIManager(VirtualWorld(3), Waves(8), algo, Builder(), epochs, [], [], output=None, **keywords)
    manager.train()
    return manager


def main():
    with tempfile.TemporaryDirectory() as scratch, tarfile.open(ARCHIVE, "w:xz") as archive:
        for mode in MODES:
            train(mode, 1, checkpoint=Path(scratch, mode))
            state = {name: value.clone() for name, value in train(mode, 3).model.state_dict().items()}
            save_file(state, Path(scratch, f"{mode}.safetensors"))
        archive.add(scratch, ".")


if __name__ == "__main__":
    main()
