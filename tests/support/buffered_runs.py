"""Asynchronous trainings through a shuffle buffer, which note what they load and train on."""

from types import SimpleNamespace

import numpy as np
import torch
from torch import nn

import nnlo
from tests.support.large_files import small_limits

FILES = 32
ROWS = 125  # so that batches lie across the borders of windows
BATCH = 16


def train_buffered(comm, mode="easgd", epochs=1, preloading=0, **options):
    """The history and the weights, with this process's loads and the `WorkerInfo` and sample numbers of its batches."""
    run = SimpleNamespace(loads=0, batches=[])

    class Numbered(nnlo.Data):
        def load_data(self, file):
            run.loads += 1
            numbers = int(file) * ROWS + np.arange(ROWS, dtype="f4")
            return numbers[:, None].repeat(8, axis=1), np.arange(ROWS) % 2

    class Noting(nn.Linear):
        def forward(self, x):
            run.batches.append((nnlo.get_worker_info(), x[:, 0].int().tolist()))
            return super().forward(x.sin())

    data = Numbered(BATCH)
    data.preloading = preloading
    data.set_file_names(list(map(str, range(FILES))))
    torch.manual_seed(0)
    model = Noting(8, 2)
    with small_limits():
        run.history = nnlo.fit(model, data, mode=mode, epochs=epochs, comm=comm, seed=1, verbose=False, **options)
    run.weights = model.weight.tolist()
    return run


def list_samples(batches, epoch):
    """The sorted samples of an epoch. The trial before training, which counts as the only worker, is left out."""
    return sorted(n for info, numbers in batches if info.num_workers > 1 and info.epoch == epoch for n in numbers)
