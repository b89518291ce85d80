"""The k elements of largest magnitude, as values and indices; the others are 0.

Aji and Heafield 2017 (arXiv 1704.05021); Lin et al. 2018 (arXiv 1712.01887), without their momentum correction.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nnlo.compress.base import Codec, State
from nnlo.errors import OptionsError
from nnlo.options import Options, option
from nnlo.tensors.flat import Layout
from nnlo.tensors.ops import BLOCK

INDEX = torch.int32
#: The distance between the elements of a sample: a prime, so that it does not follow a column of a layer's weights.
STRIDE = 251

Values: TypeAlias = "NDArray[np.floating]"
Indices: TypeAlias = "NDArray[np.intp]"


@dataclass(frozen=True, kw_only=True)
class TopkOptions(Options):
    """Largest elements."""

    ratio: float = option(0.01, help="the part of all elements that is sent", above=0.0, at_most=1.0)


class Topk(Codec[TopkOptions]):
    """Sends the k = max(1, round(ratio n)) largest elements of the whole vector; of equal magnitudes the first ones."""

    Settings = TopkOptions

    def __init__(self, settings: TopkOptions, layout: Layout) -> None:
        super().__init__(settings, layout)
        if layout.numel > torch.iinfo(INDEX).max:
            raise OptionsError(f"{layout.numel} parameters are more than its indices of 32 bits can tell")
        self.k = max(1, round(settings.ratio * layout.numel))
        self.nbytes = self.k * (layout.dtype.itemsize + INDEX.itemsize)

    def parts(self, memory: Tensor) -> tuple[Tensor, Tensor]:
        """Values and indices, shape (k,) each, in the order of the indices."""
        end = self.k * self.layout.dtype.itemsize
        return memory[:end].view(self.layout.dtype), memory[end:].view(INDEX)

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        values, indices = self.parts(memory)
        chosen = self.chosen(vector)
        indices.copy_(chosen)
        torch.index_select(vector, 0, chosen, out=values)

    def chosen(self, vector: Tensor) -> Tensor:
        """The indices to send, int64 of shape (k,). Only time depends on how good the estimate is."""
        values = vector.numpy()
        found = candidates(values, estimate(values, self.k), self.k)
        if len(found) < self.k:
            found = candidates(values, 0.0, self.k)
        return torch.from_numpy(found[largest(np.abs(values[found]), self.k)])

    def decode(self, memory: Tensor, out: Tensor) -> None:
        values, indices = self.parts(memory)
        out.zero_().index_copy_(0, indices.long(), values)


def estimate(values: Values, k: int) -> float:
    """A magnitude that a few more than `k` elements reach, unless a sample is off by four standard deviations."""
    sample, expected = np.sort(np.abs(values[::STRIDE])), k / STRIDE
    rank = round(expected + 4 * expected**0.5 + 4)
    return float(sample[-rank]) if rank <= len(sample) else 0.0


def candidates(values: Values, bound: float, k: int) -> Indices:
    """The rising indices of all magnitudes above `bound`, and of the first `k` or more that equal it.

    The other equal ones are left out: a sparse vector has millions of zeros.
    """
    found, ties = [], 0
    for start in range(0, len(values), BLOCK):
        magnitudes = np.abs(values[start : start + BLOCK])
        taken = np.flatnonzero(~(magnitudes < bound if ties < k else magnitudes <= bound))  # takes nan as well
        ties += int(np.count_nonzero(magnitudes[taken] == bound))
        found.append(start + taken)
    return np.concatenate(found)


def largest(magnitudes: Values, k: int) -> Indices:
    """The rising indices of the `k` largest; of equal ones the first."""
    least = np.sort(magnitudes)[-k]  # not by partition, which is slow if many are equal
    found = np.flatnonzero(~(magnitudes < least))
    above: NDArray[np.bool_] = magnitudes[found] > least
    above[np.flatnonzero(~above)[: k - np.count_nonzero(above)]] = True
    return found[above]
