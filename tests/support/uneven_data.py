"""Data of which each worker generates another amount, with or without nans."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from nnlo import Data
from tests.support.dyadic import integers
from tests.support.jobs import Batch


class Uneven(Data):
    """Worker i has a generator of its own, with 3 + 4 i batches; each second one holds a nan."""

    shards_itself = True
    spoiled = False

    def __init__(self) -> None:
        super().__init__(4)
        self.x, self.y = integers(64)

    def generate_data(self) -> Iterator[Batch]:
        for k in range(3 + 4 * self.worker):
            x = self.x[4 * (k % 16) : 4 * (k % 16) + 4].copy()
            if self.spoiled and k % 2:
                x[0, 0] = np.nan
            yield x, self.y[4 * (k % 16) : 4 * (k % 16) + 4]


class Spoiled(Uneven):
    spoiled = True
