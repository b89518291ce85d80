"""Messages about several workers: one header for the whole message, then a row for each worker.

A row is the worker's own header and its sums of loss and metrics. The rows take the place of the sums in an arena.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeAlias

import torch
from torch import Tensor

from nnlo.comm.messages import Header
from nnlo.tensors.flat import HEADER_BYTES, Arena

NUMBER = torch.float64.itemsize
NO_HEADER = bytes(HEADER_BYTES)


@dataclass(frozen=True)
class BatchedHeaderLayout:
    """How the rows lie in an arena: `count` of them, with `sums` float64 sums each."""

    count: int
    sums: int

    @property
    def numbers(self) -> int:
        """The number of float64 sums for which the arena needs room."""
        return self.count * self.size // NUMBER

    @property
    def size(self) -> int:
        """The size of a row in bytes."""
        return HEADER_BYTES + self.sums * NUMBER

    @property
    def end(self) -> int:
        """The size in bytes of the header and the rows, which can be sent without the rest."""
        return Arena.sums_end(self.numbers)

    def sums_of(self, arena: Arena, place: int) -> Tensor:
        """The sums in one row, float64 of shape (sums,)."""
        return arena.sums.view(self.count, -1)[place, HEADER_BYTES // NUMBER :]

    def read(self, arena: Arena) -> list[Header | None]:
        """The headers in the rows; None for workers that the message does not concern."""
        parts = [arena.memory[start : start + HEADER_BYTES] for start in self.starts()]
        return [None if bytes(part) == NO_HEADER else Header.read(part) for part in parts]

    def starts(self) -> range:
        return range(HEADER_BYTES, HEADER_BYTES + self.count * self.size, self.size)


@dataclass(frozen=True)
class BatchedHeader:
    """The header of a message and those in its rows, None for workers that it does not concern."""

    header: Header
    headers: Sequence[Header | None]
    rows: BatchedHeaderLayout

    @property
    def nbytes(self) -> int:
        return self.header.nbytes

    def write(self, memory: memoryview) -> None:
        self.header.write(memory)
        for start, header in zip(self.rows.starts(), self.headers, strict=True):
            part = memory[start : start + HEADER_BYTES]
            if header is None:
                part[:] = NO_HEADER
            else:
                header.write(part)


#: What a message starts with.
Opening: TypeAlias = Header | BatchedHeader
