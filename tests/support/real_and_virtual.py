"""A model and data to train over real MPI and on the virtual clock, and the comparison of the results."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from torch import nn

from nnlo import Data
from tests.support.jobs import Batch, Run, labelled, same_bits

X, Y = labelled(205)
FIGURES = ("epoch", "samples", "updates", "refused", "loss", "acc", "val_loss", "val_acc", "staleness", "lr")
FIGURES_OF_RANKS = ("samples", "updates", "refused", "loss", "acc")


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.2), nn.Linear(16, 4))


def check_equal(real: Run, virtual: Run) -> None:
    assert same_bits(real.state, virtual.state)
    assert len(real.history["epochs"]) == len(virtual.history["epochs"])
    for mine, theirs in zip(real.history["epochs"], virtual.history["epochs"], strict=True):
        for name in FIGURES:
            assert mine[name] == theirs[name], (name, mine[name], theirs[name])
        assert mine["ranks"].keys() == theirs["ranks"].keys()
        for rank in mine["ranks"]:
            for name in FIGURES_OF_RANKS:
                assert mine["ranks"][rank][name] == theirs["ranks"][rank][name], (rank, name)
    assert real.delays == virtual.delays


class Uneven(Data):
    """Worker i has a generator of its own, with 3 + 4 i batches of unlike sizes."""

    shards_itself = True

    def generate_data(self) -> Iterator[Batch]:
        rng = np.random.default_rng(self.worker)
        for _ in range(3 + 4 * self.worker):
            rows = rng.integers(0, len(Y), rng.integers(1, 9))
            yield X[rows], Y[rows]
