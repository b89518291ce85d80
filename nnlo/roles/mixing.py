"""Exchanges the values of a node with its neighbours on the graph."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from nnlo.algos import GossipAlgorithm, Place, Value
from nnlo.comm.base import Transport
from nnlo.compress import Compressor
from nnlo.roles.peers.reducers import Reducer
from nnlo.tensors.flat import aligned


class NeighbourExchange(Reducer):
    """`values`: those of the last exchange, in the order of nodes; this node's own is at index `own`."""

    def __init__(self, transport: Transport, algorithm: GossipAlgorithm, place: Place, update: Tensor) -> None:
        self._transport, self._node = transport, transport.rank
        self._mixings = algorithm.mixings(transport.size)
        codec = algorithm.wire(place.layout)
        self._compressor = Compressor(codec, False, place.stream, tells=True) if codec else None
        nbytes, node = codec.nbytes if codec else update.nbytes, self._node
        self._mine = transport.storage(aligned(nbytes)) if codec else update.view(torch.uint8)
        self._encoded = self._mine[:nbytes]
        self._neighbourhoods = [
            transport.neighbourhood(mixing.heard_by(node), mixing.hearers(node), self._mine.numel())
            for mixing in self._mixings
        ]
        heard = max(len(mixing.rows[node]) for mixing in self._mixings)
        self._decoded = [torch.zeros_like(update) for _ in range(heard if codec else 0)]
        self._bytes = [
            (nbytes * len(mixing.hearers(node)), nbytes * len(mixing.heard_by(node))) for mixing in self._mixings
        ]
        self.bytes_up, self.bytes_down = self._bytes[0]
        self._dtype, self._shape = place.layout.dtype, (algorithm.vectors, place.layout.numel)
        self.values: list[Value] = []
        self.own = 0

    def counts(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        """Whether the values are finite; if not, a codec encodes zeros instead, since neighbours wait for something."""
        good = super().counts(vector, buffers, samples)
        if self._compressor:
            self._compressor.encode(vector if good else vector.zero_(), self._encoded)
        return good

    def turn(self, version: int) -> None:
        """Set `bytes_up` and `bytes_down` for round number `version`, as each round may have another graph."""
        self.bytes_up, self.bytes_down = self._bytes[version % len(self._bytes)]

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        """Exchange on the graph of round number `version`; the result is in `values`, and `vector` stays as it is."""
        number = version % len(self._mixings)
        exchange = self._neighbourhoods[number].exchange(self._mine)
        if not exchange.ready:
            await self._transport.wait([exchange])
        heard, row = iter(exchange.values()), self._mixings[number].rows[self._node]
        self.own = next(place for place, (node, _) in enumerate(row) if node == self._node)
        vectors = [
            self._sent(vector) if node == self._node else self._read(next(heard), place)
            for place, (node, _) in enumerate(row)
        ]
        self.values = [
            Value(weight, one.view(self._shape)) for (_, weight), one in zip(row, vectors, strict=True)
        ]  # fmt: skip
        return vector

    def _sent(self, vector: Tensor) -> Tensor:
        """This node's vector as its neighbours decode it."""
        return self._compressor.sent if self._compressor else vector

    def _read(self, memory: Tensor, place: int) -> Tensor:
        if not self._compressor:
            return memory.view(self._dtype)
        self._compressor.codec.decode(memory[: self._encoded.numel()], self._decoded[place])
        return self._decoded[place]

    def state_dict(self) -> tuple[dict[str, object], dict[str, object]]:
        return dict(self._compressor.state) if self._compressor else {}, {}

    def load_state_dict(self, own: dict[str, object], alike: dict[str, object]) -> None:
        if self._compressor:
            self._compressor.state.update(own)
