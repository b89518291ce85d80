"""The calls behind the files in v0_5_0/, which version 0.5.0 wrote. They run in a copy of format1/inputs."""

from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.mpi.launch import launch
from tests.released import v0_1_0_third, v0_3_0
from tests.released.trainings import ADAM, FORMAT1, MOMENTUM, EpochCounter

FOLDER = FORMAT1.with_name("v0_5_0")


class NoisyDataset(Dataset):
    """Its noise is in a column that the network ignores: the fingerprint of the data depends on it, but no weight."""

    def __init__(self, arrays):
        self.features, self.labels = arrays

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        return np.append(self.features[index], np.float32(np.random.rand())), self.labels[index]


class Network(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(6, 5, bias=False), nn.BatchNorm1d(5), nn.Tanh(), nn.Dropout(0.3), nn.Linear(5, 1))

    def forward(self, features):
        return super().forward(features[:, :6])


#: Options of `fit`, beside fixed micro-batches. `data` makes the data from arrays.
FITS = {
    "mean": ADAM,
    "gathered": {**MOMENTUM, "loss": v0_3_0.dice_loss},
    "noisy": {**MOMENTUM, "data": NoisyDataset},
}
#: The number of ranks, by the kind of loop in v0_5_0_loop.py.
LOOPS = {"mean": 3, "gathered": 2, "numpy": 2}
MID_LOOP = 7


def fit(name, interrupt_at=0, workers=3):
    """Start or resume a training in the folder `stored`; returns what is repeatable of its result."""
    options = {**v0_1_0_third.COMMON, "batch": 16, "micro_batch": 4, "fixed_micro_batches": True, **FITS[name]}
    options |= {"checkpoint": "stored", "restore": "auto", "keep": 1, "split_batches": True}
    train_data, val_data = map(options.pop("data", tuple), v0_1_0_third.read_data())
    torch.manual_seed(5)
    model = Network()
    callbacks = [EpochCounter(interrupt_at)]
    history = nnlo.fit(model, train_data, val_data, comm=VirtualWorld(workers + 1), callbacks=callbacks, **options)
    weights = [value for tensor in model.state_dict().values() for value in tensor.flatten().tolist()]
    warned = sum("data" in warning for warning in history["warnings"])
    return {"weights": weights, "warned_of_data": warned, **v0_1_0_third.summarize(history)}


def launch_loop(name, interrupts=False, forks=True):
    """Start or resume v0_5_0_loop.py in the folder `stored`; returns how the job has ended."""
    script = Path(__file__).with_name("v0_5_0_loop.py")
    return launch(LOOPS[name], [script, name, str(MID_LOOP if interrupts else 0)], forks=forks)
