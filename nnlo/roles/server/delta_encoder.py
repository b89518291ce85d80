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
from nnlo.tensors.placement import HOST
from nnlo.tensors.staging import Staging

_REPLY_STREAM = 1  # sets the random streams of replies apart from those of updates


class DeltaEncoder:
    """Tracks the weights that each worker holds, and sends it compressed differences.

    Args:
        allocate: Allocates memory to send from.
        wire: The format of replies, which must have a codec.
        device: Where the centre weights are.
    """

    def __init__(
        self, allocate: Callable[[int], Tensor], wire: WireFormat, seed: int, device: torch.device = HOST
    ) -> None:
        assert wire.reply_codec is not None
        self._codec: Codec[Any] = wire.reply_codec
        self._seed = seed
        self._pool = SendBufferPool(lambda: wire.reply_arena(allocate(wire.reply_bytes)))
        self._weights_pool = SendBufferPool(lambda: wire.weights_arena(allocate(wire.weights_bytes)))
        self._delta = torch.zeros(wire.layout.numel, dtype=wire.layout.dtype, device=device)
        self._staging = Staging(device)
        self._weights: dict[int, Tensor] = {}  # by peer id
        self._codec_states: dict[int, dict[str, Any]] = {}
        #: The workers whose weights are from a checkpoint, and that have had no reply since.
        self.restored: set[int] = set()

    def reset(self, worker: int, weights: Tensor) -> Tensor:
        """Note that a worker was sent the uncompressed centre weights; returns the weights that it holds now."""
        if worker in self.restored:
            self.restored.remove(worker)
            return self._weights[worker]
        if worker in self._weights:
            return self._weights[worker].copy_(weights)
        stream = np.random.SeedSequence([self._seed, worker, _REPLY_STREAM]).generate_state(1, np.uint64)[0]
        self._weights[worker] = weights.clone()
        self._codec_states[worker] = self._codec.init(int(stream) >> 1, feedback=True)
        return self._weights[worker]

    def send_held_weights(self, worker: int, channel: Channel, header: Opening, centre: Arena) -> None:
        """Send a worker the weights that the replies so far add up to, uncompressed, with the centre's buffers.

        A pipelined worker is saved before it applies its last reply. When it resumes, this takes that reply's place.
        """
        buffer = self._weights_pool.acquire()
        buffer.arena.vector.copy_(self._weights[worker])
        buffer.arena.copy_buffers(centre)
        self._weights_pool.release(buffer)
        self._weights_pool.send(channel, header, buffer)

    def send(self, worker: int, channel: Channel, header: Opening, centre: Arena) -> Tensor:
        """Send a worker its compressed difference and the buffers; returns the weights that it holds now."""
        self.restored.discard(worker)
        weights = self._weights[worker]
        buffer = self._pool.acquire()
        torch.sub(centre.vector, weights, out=self._delta)
        encoded = self._staging.mirror(buffer.arena.payload)
        self._codec.encode(self._delta, encoded, self._codec_states[worker])
        self._codec.decode(encoded, self._delta)
        weights.add_(self._delta)
        self._staging.download((buffer.arena.payload, encoded))
        buffer.arena.copy_buffers(centre)
        self._pool.release(buffer)
        self._pool.send(channel, header, buffer)
        return weights

    def state_dict(self, numbers: Mapping[int, int]) -> dict[int, Any]:
        """The weights and the codec's state of each worker, by its number; `numbers` are by peer id."""
        return {numbers[worker]: [weights, self._codec_states[worker]] for worker, weights in self._weights.items()}

    def load_state_dict(self, state: dict[int, Any], peers: Mapping[int, int]) -> None:
        """Restore the workers in `peers`, which maps their numbers to peer ids.

        These workers then ignore the centre weights that they are sent at the start.
        """
        for number in peers.keys() & state.keys():
            worker = peers[number]
            weights, self._codec_states[worker] = state[number]
            self._weights[worker] = weights.to(self._delta.device)
            self.restored.add(worker)
