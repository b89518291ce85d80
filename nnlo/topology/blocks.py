"""Divides the ranks of a search: rank 0 coordinates, the others form equal blocks that train one trial each at a time.

A block consists of consecutive ranks, a master and then its workers, so a block that fits on a node stays on it. With 7
ranks and blocks of 3:

    0 dispatcher    1 master: 2 3   4 master: 5 6

A block of one rank trains as a process without a launcher does.
"""

from __future__ import annotations

from dataclasses import dataclass

from nnlo.errors import OptionsError

_FLAG = "--block-size"


@dataclass(frozen=True)
class Blocks:
    """`count` blocks, numbered from 1, of `size` ranks each."""

    count: int
    size: int

    @classmethod
    def of(cls, ranks: int, size: int) -> Blocks:
        """The blocks of `size` among `ranks`. Raises OptionsError, with numbers of ranks that fit, if these do not."""
        if size < 1:
            raise OptionsError(f"{_FLAG} must be at least 1, not {size}")
        count, remainder = divmod(ranks - 1, size)
        if remainder or not count:
            below = 1 + max(1, count) * size
            what = "1 rank is" if ranks == 1 else f"{ranks} ranks are"
            sizes = f"start {below} or {below + size} (every {size} more will do)"
            raise OptionsError(f"{_FLAG} {size}: {what} not a dispatcher and blocks of {size}: {sizes}")
        return cls(count, size)

    def block(self, rank: int) -> int:
        """The number of the block that this rank belongs to; 0 for the dispatcher."""
        return (rank - 1) // self.size + 1

    def head(self, block: int) -> int:
        """The rank that is the master of that block."""
        return 1 + (block - 1) * self.size

    def __str__(self) -> str:
        ranks = "1 rank" if self.size == 1 else f"{self.size} ranks"
        return f"a dispatcher and {self.count} block{'s' * (self.count != 1)} of {ranks}"
