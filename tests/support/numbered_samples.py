"""Samples that carry their number, and a training that notes which numbers it trains and validates on."""

from __future__ import annotations

import numpy as np

from tests.support.jobs import Algo, Built, Data, MPIManager, nn


def rows(share, counts):
    """The numbers, through all files, of a share's samples in its order."""
    begins = dict(zip(share.files, np.cumsum([0, *counts]), strict=False))
    return [begins[file] + row for file, a, b in share.parts(0, share.samples) for row in range(a, b)]


class Noted(nn.Module):
    """Notes the numbers, the first feature, of what it is trained and validated on."""

    def __init__(self, notes):
        super().__init__()
        self.notes, self.linear = notes, nn.Linear(1, 1)

    def forward(self, x):
        numbers = x[:, 0].round().int().tolist()
        output = self.linear(x * 1e-3)
        if not self.training:
            self.notes[False].append(numbers)
        elif output.requires_grad:  # without a backward pass, the model is only tried
            output.register_hook(lambda _: self.notes[True].append(numbers))
        return output


class Numbers(Data):
    loads = 0

    def load_data(self, file):
        self.loads += 1
        column = np.arange(*map(int, file.split(":")), dtype=np.float32)[:, None]
        return column, column * 1e-3


def trained(comm, data, files, epochs=2, **options):
    notes: dict[bool, list[list[int]]] = {True: [], False: []}
    algo = Algo("sgd", lr=0.01, loss="mse", metrics=())
    options.setdefault("split_batches", False)  # Downpour
    manager = MPIManager(comm, data, algo, Built(lambda: Noted(notes)), epochs, files, None, output=None, **options)
    history = manager.train()
    return history, [sorted(one for batch in notes[mode] for one in batch) for mode in (True, False)]
