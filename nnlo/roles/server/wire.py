"""The layout of messages between a master and its workers: plain vectors, or compressed by a codec."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from nnlo.algos import ServerAlgorithm
from nnlo.comm.messages import BatchedHeaderLayout
from nnlo.compress import Codec
from nnlo.tensors.flat import HEADER_BYTES, Arena, Layout


class WireFormat:
    """`up` and `down` are the codecs of updates and replies; None if these are sent uncompressed.

    Arenas have `sums` (of loss and metrics) beside the vector. Weights to start from are never compressed. With
    `workers`, the messages are those between the head and a master with that many workers: arenas have a row for each
    worker in place of the sums, and neither combined updates nor weights are compressed, as both concern several
    workers. `replies_move`: replies are differences to the weights that a worker holds. `shares`: the ranks share the
    centre weights, so no reply carries them.
    """

    def __init__(
        self, algorithm: ServerAlgorithm, layout: Layout, sums: int, workers: int = 0, shares: bool = False
    ) -> None:
        self.rows = BatchedHeaderLayout(workers, sums) if workers else None
        self._layout, self._sums = layout, self.rows.numbers if self.rows else sums
        stays = shares and not algorithm.in_place  # updates are read where their workers leave them
        self._whole = algorithm.shared_wire(layout) if stays else None
        self.up: Codec[Any] | None = self._whole if stays else None if workers else algorithm.wire(layout)
        self.replies_move = algorithm.reply_is_move and not workers
        self._shares = shares
        own = stays or (workers and algorithm.reply_is_move)
        self.down: Codec[Any] | None = None if own else algorithm.reply_wire(layout)

    @property
    def weights_bytes(self) -> int:
        return Arena.nbytes(self._layout, self._sums)

    @property
    def update_bytes(self) -> int:
        return Arena.nbytes(self._layout, self._sums, encoded(self.up))

    @property
    def reply_bytes(self) -> int:
        return Arena.nbytes(self._layout, self._sums, encoded(self.down))

    @property
    def told_bytes(self) -> tuple[int, int]:
        """The sizes of messages with the centre weights, to start from and as a reply; a header if they are shared."""
        return (HEADER_BYTES, HEADER_BYTES) if self._shares else (self.weights_bytes, self.reply_bytes)

    @property
    def answer_bytes(self) -> int:
        """The larger of the two: a codec's output may be larger than its input."""
        return max(self.told_bytes)

    def weights(self, storage: Tensor) -> Arena:
        return Arena(self._layout, self._sums, storage)

    def update(self, storage: Tensor) -> Arena:
        return Arena(self._layout, self._sums, storage, encoded(self.up))

    @property
    def decoder(self) -> Codec[Any] | None:
        """What decodes updates; None if `vector` gives theirs."""
        return None if self._whole else self.up

    def vector(self, update: Arena) -> Tensor:
        """The vector of an update that is not compressed."""
        return self._whole.levels(update.payload) if self._whole else update.vector

    def reply(self, storage: Tensor) -> Arena:
        return Arena(self._layout, self._sums, storage, encoded(self.down))


def encoded(codec: Codec[Any] | None) -> int | None:
    """The size in bytes of a compressed vector; None without a codec."""
    return codec.nbytes if codec else None
