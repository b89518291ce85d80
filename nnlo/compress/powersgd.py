"""Low-rank compression: each matrix becomes the product of two thin ones, found by one step of power iteration.

Vogels et al. 2019 (arXiv 1905.13727), PowerSGD. With a tensor of two or more dimensions as the matrix A, shape (p, q),
and the factor Q, shape (q, r), of the previous vector:

    P = sum A_i Q;  P <- orthonormal columns of P;  Q = sum A_i^T P;  C(A) = P Q^T

Both sums run over all ranks, so the sum itself is compressed. Other tensors are sent uncompressed, with the first sum.
The columns of Q are made orthonormal as well before they are used, which changes no C(A) but keeps P within the range
of the type.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from operator import itemgetter

import torch
from torch import Tensor

from nnlo.compress.base import Reduction, State
from nnlo.errors import OptionsError
from nnlo.options import Options, option
from nnlo.tensors.flat import Layout, TensorSlot
from nnlo.tensors.ops import scratch_for

#: The seed of the initial Q, which is the same on all ranks.
SEED = 20190531


@dataclass(frozen=True, kw_only=True)
class PowersgdOptions(Options):
    """Low rank."""

    rank: int = option(2, help="columns of the two factors", at_least=1)


class Powersgd(Reduction[PowersgdOptions]):
    """Takes r (p + q) numbers of the layout's type per matrix, and sends the other tensors uncompressed.

    The first sum is of P and the other tensors, the second of Q; in the message of a single sender they follow one
    another.
    """

    Settings = PowersgdOptions

    def __init__(self, settings: PowersgdOptions, layout: Layout) -> None:
        super().__init__(settings, layout)
        self._matrices = [slot for slot in layout.parameters if _is_matrix(slot)]
        self._dense_slots = [slot for slot in layout.parameters if not _is_matrix(slot)]
        dimensions = [(min(slot.shape[0], _count_columns(slot)), slot) for slot in self._matrices]
        max_rank, narrowest = min(dimensions, key=itemgetter(0), default=(settings.rank, None))
        if narrowest is not None and settings.rank > max_rank:
            matrix = f"'{narrowest.name}' of shape {' x '.join(map(str, narrowest.shape))}"
            raise OptionsError(f"rank {settings.rank} is too large for {matrix}: the largest is rank={max_rank}")
        # The number of elements of each P, of each uncompressed tensor, and of each Q.
        self._p_sizes = [settings.rank * slot.shape[0] for slot in self._matrices]
        self._dense_sizes = [slot.size for slot in self._dense_slots]
        self._q_sizes = [settings.rank * _count_columns(slot) for slot in self._matrices]
        self._first = torch.zeros(sum(self._p_sizes) + sum(self._dense_sizes), dtype=layout.dtype, device="cpu")
        self.nbytes = (len(self._first) + sum(self._q_sizes)) * layout.dtype.itemsize

    def init(self, seed: int, feedback: bool = False) -> State:
        """The initial Q, which is the same on all ranks: it does not depend on the sender's `seed`."""
        generator = torch.Generator().manual_seed(SEED)
        return {"q": torch.randn(sum(self._q_sizes), generator=generator, dtype=self.layout.dtype, device="cpu")}

    def reduce(self, vector: Tensor, own: Tensor | None, state: State) -> Iterator[Tensor]:
        first = scratch_for(vector, self._first)
        second = state["q"]
        for a, p, q in self._factors(vector, first, second):
            torch.mm(a, _orthonormalize(q), out=p)
        for part, dense in self._dense_tensors(vector, first):
            dense.copy_(part)
        yield first
        for a, p, q in self._factors(vector, first, second):
            torch.mm(a.T, p.copy_(_orthonormalize(p)), out=q)
        if own is not None:
            own.copy_(vector)
            self._reconstruct(first, second, own)
        yield second
        self._reconstruct(first, second, vector)
        for part, dense in self._dense_tensors(vector, first):
            part.copy_(dense)

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        for part, target in zip(self.reduce(vector.clone(), None, state), self._split_message(memory), strict=True):
            target.copy_(part)

    def decode(self, memory: Tensor, out: Tensor) -> None:
        first, second = self._split_message(memory)
        for a, p, q in self._factors(out, first, second):
            torch.mm(_orthonormalize(p), q.T, out=a)
        for part, dense in self._dense_tensors(out, first):
            part.copy_(dense)

    def _split_message(self, memory: Tensor) -> tuple[Tensor, Tensor]:
        """The parts of a single sender's message that hold the first and the second sum."""
        values = memory.view(self.layout.dtype)
        end = len(self._first)
        return values[:end], values[end:]

    def _reconstruct(self, first: Tensor, second: Tensor, out: Tensor) -> None:
        """Set the matrices of `out` to P Q^T."""
        for a, p, q in self._factors(out, first, second):
            torch.mm(p, q.T, out=a)

    def _factors(self, vector: Tensor, first: Tensor, second: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """A, P and Q of each matrix, of shapes (p, q), (p, r) and (q, r)."""
        rank = self.settings.rank
        all_p = first[: sum(self._p_sizes)].split_with_sizes(self._p_sizes)
        for slot, p, q in zip(self._matrices, all_p, second.split_with_sizes(self._q_sizes), strict=True):
            yield slot.view(vector).view(slot.shape[0], -1), p.view(-1, rank), q.view(-1, rank)

    def _dense_tensors(self, vector: Tensor, first: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Each uncompressed tensor, flattened to shape (n,), and its place in the first sum."""
        places = first[sum(self._p_sizes) :].split_with_sizes(self._dense_sizes)
        for slot, place in zip(self._dense_slots, places, strict=True):
            yield slot.view(vector).view(-1), place


def _is_matrix(slot: TensorSlot) -> bool:
    return len(slot.shape) >= 2 and slot.size > 0


def _count_columns(slot: TensorSlot) -> int:
    """The number of columns of a tensor seen as a matrix with as many rows as its first dimension."""
    return slot.size // slot.shape[0]


def _orthonormalize(columns: Tensor) -> Tensor:
    """Orthonormal columns whose span includes that of `columns`, shape (p, r) with r <= p, which may be dependent."""
    basis: Tensor = torch.linalg.qr(columns).Q
    return basis
