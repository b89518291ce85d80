"""Divides the ranks of a search: rank 0 coordinates, the others form blocks that train one trial each at a time.

A block consists of consecutive ranks, a master and then its workers, so a block that fits on a node stays on it. With 7
ranks and blocks of 3:

    0 dispatcher    1 master: 2 3   4 master: 5 6

A block of one rank trains as a process without a launcher does.

Blocks are equal, since more workers would give a trial another result. With split batches they change only dropout's
masks and BatchNorm's statistics, so any size will do. If it divides the ranks, the dispatcher takes a place in the
first block, so that no block straddles two hosts. Otherwise the last block is smaller. With 8 ranks:

    size 4:   0 dispatcher   1 2 3   4 5 6 7
    size 3:   0 dispatcher   1 2 3   4 5 6   7
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import KW_ONLY, dataclass
from itertools import groupby

from nnlo.errors import OptionsError
from nnlo.text.formatting import pluralize

_FLAG = "--block-size"
#: The size of the blocks if the user gives none, and the ranks allow it.
DEFAULT_SIZE = 2


@dataclass(frozen=True)
class Blocks:
    """`count` blocks, numbered from 1, of `size` ranks each. Iterating gives the ranks of each block.

    Attributes:
        missing_first: How many ranks the first block lacks.
        missing_last: How many ranks the last block lacks.
    """

    count: int
    size: int
    _: KW_ONLY
    missing_first: int = 0
    missing_last: int = 0

    @classmethod
    def of(cls, ranks: int, size: int | None, split_batches: bool | None = None) -> Blocks:
        """Divide `ranks` into a dispatcher and blocks.

        Args:
            size: The ranks of a block. None gives pairs if they fit, and otherwise single ranks.
            split_batches: Whether trials split their batches, so that blocks may be unequal; None if the search has no
                such option.

        Raises:
            OptionsError: If the size does not fit. It names the sizes and the numbers of ranks that do.
        """
        if size is None:
            size = 1 if (ranks - 1) % DEFAULT_SIZE else DEFAULT_SIZE
        if size < 1:
            raise OptionsError(f"{_FLAG} must be at least 1, not {size}")
        count, remainder = divmod(ranks - 1, size)
        if count and not remainder:
            return cls(count, size)
        if not split_batches or ranks < max(2, size):
            raise OptionsError(_describe_misfit(ranks, size, split_batches))
        if size == ranks:
            return cls(1, ranks - 1)
        if ranks % size == 0:
            return cls(count + 1, size, missing_first=1)
        return cls(count + 1, size, missing_last=size - remainder)

    @property
    def ranks(self) -> int:
        """The number of all ranks, with the dispatcher."""
        return 1 + self.count * self.size - self.missing_first - self.missing_last

    def block(self, rank: int) -> int:
        """The number of the block that this rank belongs to; 0 for the dispatcher."""
        if rank == 0:
            return 0
        return (rank - 1 + self.missing_first) // self.size + 1

    def head(self, block: int) -> int:
        """The rank that is the master of that block."""
        return max(1, 1 + (block - 1) * self.size - self.missing_first)

    def __iter__(self) -> Iterator[range]:
        for block in range(1, self.count + 1):
            yield range(self.head(block), min(self.head(block + 1), self.ranks))

    def __str__(self) -> str:
        *parts, last = (
            f"{pluralize(len(list(equal)), 'block')} of {pluralize(size, 'rank')}"
            for size, equal in groupby(map(len, self))
        )
        return f"{', '.join(['a dispatcher', *parts])} and {last}"


def _describe_misfit(ranks: int, size: int, split_batches: bool | None) -> str:
    """The message for a size that does not fit, with all ways out."""
    if split_batches and ranks > 1:
        return f"{_FLAG} {size}: there are only {ranks} ranks: give at most {ranks}, or start more"
    below = 1 + max(1, (ranks - 1) // size) * size
    what = "1 rank is" if ranks == 1 else f"{ranks} ranks are"
    fixes = [f"start {below} or {below + size} (every {size} more will do)"]
    if ranks > 1:
        *sizes, largest = (str(other) for other in range(1, ranks) if (ranks - 1) % other == 0)
        fixes.append(f"give {_FLAG} {', '.join(sizes)} or {largest}" if sizes else f"give {_FLAG} {largest}")
    if split_batches is not None and size <= ranks:
        fixes.append("give --split-batches, with which blocks may be unequal")
    return f"{_FLAG} {size}: {what} not a dispatcher and blocks of {size}: {', or '.join(fixes)}"
