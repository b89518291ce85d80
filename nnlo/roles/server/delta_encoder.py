"""Compressed replies: differences between the centre weights and those that a worker holds.

With the centre weights w, and the weights v_i of worker i, which both ends keep (EF21-P; Gruntkowska, Tyurin,
Richtarik, "EF21-P and Friends", ICML 2023):

    send q = C(w - v_i);  v_i += q

What the codec drops is still in w - v_i the next time, so nothing is lost and no residual has to be kept.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.comm.base import Channel
from nnlo.comm.messages import Opening
from nnlo.compress import Codec
from nnlo.roles.server.send_buffers import SendBufferPool
from nnlo.roles.server.wire import WireFormat
from nnlo.tensors.flat import Arena

DOWNWARDS = 1  # sets the random streams of replies apart from those of updates


class DeltaEncoder:
    """Keeps the weights that each worker holds, by its peer id; `storage` allocates memory to send from."""

    def __init__(self, storage: Callable[[int], Tensor], wires: WireFormat, codec: Codec[Any], seed: int) -> None:
        self._codec, self._seed = codec, seed
        self._replies = SendBufferPool(lambda: wires.reply(storage(wires.reply_bytes)))
        self._move = torch.zeros(codec.layout.numel, dtype=codec.layout.dtype)
        self._weights: dict[int, Tensor] = {}
        self._states: dict[int, dict[str, Any]] = {}
        self._restored: set[int] = set()

    def begin(self, worker: int, weights: Tensor) -> Tensor:
        """A worker was sent the uncompressed centre weights, shape (n,); returns the weights that it holds now."""
        if worker in self._restored:
            self._restored.remove(worker)
            return self._weights[worker]
        if worker in self._weights:
            return self._weights[worker].copy_(weights)
        stream = np.random.SeedSequence([self._seed, worker, DOWNWARDS]).generate_state(1, np.uint64)[0]
        self._weights[worker], self._states[worker] = weights.clone(), self._codec.init(int(stream) >> 1, feedback=True)
        return self._weights[worker]

    def state_dict(self, numbers: Mapping[int, int]) -> dict[int, Any]:
        """The weights and the codec's state of each worker, by its number; `numbers` are by peer id."""
        return {numbers[worker]: [self._weights[worker], self._states[worker]] for worker in self._weights}

    def load_state_dict(self, state: dict[int, Any], workers: Mapping[int, int]) -> None:
        """Restore these workers' weights; the centre weights that they are sent again at the start are then ignored.

        workers: peer ids by number.
        """
        for number in workers.keys() & state.keys():
            self._weights[workers[number]], self._states[workers[number]] = state[number]
            self._restored.add(workers[number])

    def send(self, worker: int, channel: Channel, header: Opening, centre: Arena) -> Tensor:
        """Send a worker its compressed difference and the buffers; returns the weights it now holds, shape (n,)."""
        self._restored.discard(worker)
        had, move, pinned = self._weights[worker], self._move, self._replies.fresh()
        torch.sub(centre.vector, had, out=move)
        self._codec.encode(move, pinned.arena.payload, self._states[worker])
        self._codec.decode(pinned.arena.payload, move)
        had.add_(move)
        pinned.arena.copy_buffers(centre)
        self._replies.back(pinned)
        self._replies.send(channel, header, pinned)
        return had


def moves_of(storage: Callable[[int], Tensor], wires: WireFormat, seed: int) -> DeltaEncoder | None:
    """The `DeltaEncoder` for these wires; None if their replies are not compressed differences."""
    return DeltaEncoder(storage, wires, wires.down, seed) if wires.down and wires.replies_move else None
