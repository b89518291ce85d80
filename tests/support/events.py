"""Ragged events as a dataset and in HDF5 files, and a model that notes the sizes of the events that it trains on."""

import h5py
import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

import nnlo

BATCH = 9
WIDTH = 40
ROWS = {"a.h5": slice(0, 10), "b.h5": slice(10, 24), "c.h5": slice(24, 36)}
_RNG = np.random.default_rng(0)
HITS = _RNG.permutation([*range(1, 5)] * 7 + [*range(33, 41)])
#: The charge of each hit; 0 is the padding.
CHARGES = _RNG.uniform(0.1, 0.3, (len(HITS), WIDTH)) * (np.arange(WIDTH) < HITS[:, None])
LABELS = HITS % 2
#: The worker, the number of workers and the sizes in each step's part; by the weights, so that it replaces any probe.
PARTS = {}


def make_dataset():
    return TensorDataset(torch.tensor(CHARGES), torch.tensor(LABELS))


def write_files(is_ragged):
    """The sizes are the dataset `nhits`, and the column `hits` of the table `events`."""
    for name, rows in ROWS.items():
        with h5py.File(name, "w") as file:
            file["nhits"] = HITS[rows]
            file["events"] = np.rec.fromarrays([HITS[rows], LABELS[rows]], names="hits,kind")
            if is_ragged:
                file["charge"] = CHARGES[rows][CHARGES[rows] > 0]
            else:
                file.update(features=CHARGES[rows], labels=LABELS[rows])


class Events(nnlo.Data):
    def load_data(self, file):
        with h5py.File(file) as handle:
            events = np.split(handle["charge"][:], np.cumsum(handle["nhits"][:-1]))
            return np.stack([np.pad(event, (0, WIDTH - len(event))) for event in events]), handle["events"]["kind"]


class H5Events(nnlo.H5Data):
    load_data = Events.load_data


class Model(nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(WIDTH, 2, dtype=torch.float64)

    def forward(self, charges):
        if self.training and (info := nnlo.get_worker_info()):
            PARTS[self.weight[0].sum().item()] = info.id, info.num_workers, (charges > 0).sum(1).tolist()
        return super().forward(charges)
