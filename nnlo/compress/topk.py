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

from nnlo.compress.base import Codec, SliceableCodec, State
from nnlo.errors import OptionsError
from nnlo.options import Options, option
from nnlo.tensors.flat import Layout
from nnlo.tensors.ops import BLOCK
from nnlo.tensors.slices import LayoutSlice

_INDEX_TYPE = torch.int32
_COUNT_BYTES = torch.int64.itemsize
#: The distance between the elements of a sample: a prime, so that it does not follow a column of a layer's weights.
STRIDE = 251

Values: TypeAlias = "NDArray[np.floating]"
Indices: TypeAlias = "NDArray[np.intp]"


@dataclass(frozen=True, kw_only=True)
class TopkOptions(Options):
    """Largest elements."""

    ratio: float = option(0.01, help="the part of all elements that is sent", above=0.0, at_most=1.0)


class Topk(SliceableCodec[TopkOptions]):
    """Sends the k = max(1, round(ratio n)) largest elements of the whole vector; of equal magnitudes the first ones."""

    Settings = TopkOptions

    def __init__(self, settings: TopkOptions, layout: Layout) -> None:
        super().__init__(settings, layout)
        if layout.numel > torch.iinfo(_INDEX_TYPE).max:
            raise OptionsError(f"{layout.numel} parameters are more than its 32-bit indices can address")
        self.k = max(1, round(settings.ratio * layout.numel))
        self.nbytes = self.k * (layout.dtype.itemsize + _INDEX_TYPE.itemsize)

    def _split_message(self, memory: Tensor) -> tuple[Tensor, Tensor]:
        """Values and indices, shape (k,) each, in the order of the indices."""
        end = self.k * self.layout.dtype.itemsize
        return memory[:end].view(self.layout.dtype), memory[end:].view(_INDEX_TYPE)

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        values, indices = self._split_message(memory)
        chosen = self.select_indices(vector)
        indices.copy_(chosen)
        torch.index_select(vector, 0, chosen, out=values)

    def select_indices(self, vector: Tensor) -> Tensor:
        """The indices to send, int64 of shape (k,). Only the time depends on the estimated threshold."""
        if not vector.is_cpu:
            return _select_on_device(vector.abs(), self.k)
        # Preselecting by a sampled threshold pays for long vectors at small ratios, above all where most elements are
        # 0. It is slower at ratios near 0.5 and on short vectors.
        values = vector.numpy()
        indices = _find_candidates(values, _estimate_threshold(values, self.k), self.k)
        if len(indices) < self.k:
            indices = _find_candidates(values, 0.0, self.k)
        return torch.from_numpy(indices[_select_largest(np.abs(values[indices]), self.k)])

    def decode(self, memory: Tensor, out: Tensor) -> None:
        values, indices = self._split_message(memory)
        out.zero_().index_copy_(0, indices.long(), values)

    def add_decoded(self, memory: Tensor, out: Tensor, factor: float) -> None:
        values, indices = self._split_message(memory)
        places = indices.long()
        out.index_copy_(0, places, out.index_select(0, places).add_(values, alpha=factor))

    def sparsify(self, vector: Tensor) -> Tensor:
        """A copy of `vector` in which all but the k largest elements are 0."""
        chosen = self.select_indices(vector)
        return torch.zeros_like(vector).index_copy_(0, chosen, vector.index_select(0, chosen))

    def cut(self, memory: Tensor, part: LayoutSlice, out: Tensor) -> int:
        values, indices = self._split_message(memory)
        first, stop = np.searchsorted(indices.numpy(), (part.start, part.stop)).tolist()
        out[:_COUNT_BYTES].view(torch.int64).fill_(stop - first)
        own_values, own_indices = _split_slice(out, self.layout.dtype)
        own_values.copy_(values[first:stop])
        torch.sub(indices[first:stop], part.start, out=own_indices)
        return _COUNT_BYTES + own_values.nbytes + own_indices.nbytes

    def as_slice_of(self, whole: Layout) -> Codec[TopkOptions]:
        return _TopkSlice(self.settings, self.layout, Topk(self.settings, whole).k)


class _TopkSlice(Topk):
    """Decodes those of the `k` largest elements of a whole vector that lie in a slice; their number comes first."""

    def __init__(self, settings: TopkOptions, layout: Layout, k: int) -> None:
        super().__init__(settings, layout)
        self.nbytes = _COUNT_BYTES + min(k, layout.numel) * (layout.dtype.itemsize + _INDEX_TYPE.itemsize)

    def _split_message(self, memory: Tensor) -> tuple[Tensor, Tensor]:
        return _split_slice(memory, self.layout.dtype)


def _split_slice(memory: Tensor, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """The values and indices in the message of a slice."""
    count = int(memory[:_COUNT_BYTES].view(torch.int64))
    end = _COUNT_BYTES + count * dtype.itemsize
    return memory[_COUNT_BYTES:end].view(dtype), memory[end : end + count * _INDEX_TYPE.itemsize].view(_INDEX_TYPE)


def _estimate_threshold(values: Values, k: int) -> float:
    """A magnitude that a few more than `k` elements reach, unless a sample is off by four standard deviations."""
    sample = np.sort(np.abs(values[::STRIDE]))
    expected = k / STRIDE
    rank = round(expected + 4 * expected**0.5 + 4)
    return float(sample[-rank]) if rank <= len(sample) else 0.0


def _find_candidates(values: Values, bound: float, k: int) -> Indices:
    """The rising indices of all magnitudes above `bound`, and of the first `k` or more that equal it.

    The other equal ones are left out: a sparse vector has millions of zeros.
    """
    indices = []
    ties = 0
    for start in range(0, len(values), BLOCK):
        magnitudes = np.abs(values[start : start + BLOCK])
        taken = np.flatnonzero(~(magnitudes < bound if ties < k else magnitudes <= bound))  # takes nan as well
        ties += int(np.count_nonzero(magnitudes[taken] == bound))
        indices.append(start + taken)
    return np.concatenate(indices)


def _select_largest(magnitudes: Values, k: int) -> Indices:
    """The rising indices of the `k` largest; of equal ones the first."""
    least = np.sort(magnitudes)[-k]  # not by partition, which is slow if many are equal
    indices = np.flatnonzero(~(magnitudes < least))
    above: NDArray[np.bool_] = magnitudes[indices] > least
    above[np.flatnonzero(~above)[: k - np.count_nonzero(above)]] = True
    return indices[above]


def _select_on_device(magnitudes: Tensor, k: int) -> Tensor:
    """The indices of the `k` largest on a device. No shape depends on the values, since the host would wait for it."""
    least = magnitudes.topk(k, sorted=False).values.min()
    above = magnitudes > least
    ties = magnitudes == least
    chosen = above | (ties & (ties.cumsum(0, dtype=_INDEX_TYPE) <= k - above.sum()))
    places = torch.arange(1, k + 1, dtype=_INDEX_TYPE, device=magnitudes.device)
    return torch.searchsorted(chosen.cumsum(0, dtype=_INDEX_TYPE), places)
