"""Finds samples with a rare label, mask or weight, without which a trial would not see how the loss treats them."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import torch
from numpy.typing import NDArray

from nnlo.data.loader import Batch
from nnlo.tensors.structure import list_arrays

#: Among so many samples, a label that 1 % of the data have is missing once in 2,000 searches.
MOST_SAMPLES = 768
#: Large batches are drawn at least so often, since each is read in a few runs of rows.
LEAST_BATCHES = 8
_SEVERAL = 3


def find_unusual_rows(batch: Batch) -> dict[int, NDArray[np.bool_]]:
    """For each array with a row for each sample, by its place, which rows differ from a usual one."""
    found = {}
    for place, array in enumerate(list_arrays([batch.x, batch.y])):
        if isinstance(array, torch.Tensor):
            if array.layout is not torch.strided or array.is_nested:
                continue
            array = array.detach().as_subclass(torch.Tensor)
        if tuple(array.shape[:1]) == (batch.samples,) and all(array.shape) and batch.samples >= _SEVERAL:
            rows = array.reshape(batch.samples, -1)
            gaps = (((rows != row) & ((rows == rows) | (row == row))).any(1) for row in rows[:2])  # NaN equals NaN
            found[place] = min((np.array(gap.tolist()) for gap in gaps), key=np.count_nonzero)
    return found


def search_rare_rows(first: Batch, others: Iterable[Batch], cut: int) -> tuple[int, list[int]] | None:
    """Return the number of a batch, and its rows in an order that has several unusual ones, all before the `cut`.

    `first` has the number 0. None if it varies enough in all its arrays, or if no batch shows an unusual row.
    """
    found = find_unusual_rows(first)
    places = [place for place, is_unusual in found.items() if is_unusual.sum() <= 1]
    best: tuple[int, int, NDArray[np.bool_]] | None = None
    batches = iter(others)
    number = 0
    while places:
        varied = [found[place] for place in places if place in found and found[place].any()]
        is_unusual = np.any(varied, axis=0)
        if varied and not is_unusual.all() and (best is None or len(varied) > best[0]):
            best = len(varied), number, is_unusual
        if (best and best[0] == len(places)) or (batch := next(batches, None)) is None:
            break
        number, found = number + 1, find_unusual_rows(batch)
    if best is None:
        return None
    _, number, is_unusual = best
    count = min(_SEVERAL, max(min(cut, 2), cut - 1))
    unusual, usual = np.flatnonzero(is_unusual), np.flatnonzero(~is_unusual)
    return number, [*np.resize(unusual, count).tolist(), *np.resize(usual, len(is_unusual) - count).tolist()]
