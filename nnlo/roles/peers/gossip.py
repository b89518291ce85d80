"""A node of a graph: a worker with weights of its own, which it mixes with those of its neighbours.

Each node also has samples of its own, and goes through them again and again, however many the others have. An epoch of
the run ends when all nodes together have processed as many samples as the training data hold.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.algos import GossipAlgorithm, InitContext, Value
from nnlo.comm import tags
from nnlo.comm.base import Transport
from nnlo.comm.messages import Header, Kind
from nnlo.compress import Compressor
from nnlo.data.scheduler import BatchSpan
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.context import RankContext
from nnlo.roles.peers.recovery import NewGroup
from nnlo.roles.peers.reducers import Reducer, wait_for
from nnlo.roles.peers.state import NOT_BEGUN
from nnlo.roles.peers.stats import RoundStats
from nnlo.roles.peers.worker import PeerWorker
from nnlo.tensors.flat import Arena, align_up, is_all_finite
from nnlo.training.job import Job

#: The number of its own epochs that a node has batches of, for reading ahead.
_EPOCHS_AHEAD = 2


class NeighbourExchange(Reducer):
    """Exchanges a node's update with its neighbours on the graph of each round.

    Args:
        transport: The group of nodes.
        algorithm: Gives the graphs and the codec.
        init: This node's place and seed.
        update: The memory of its update, shape (vectors * n,).

    Attributes:
        values: What this node and its neighbours sent in the last round, in the order of nodes.
        own_index: Where this node's own value is among them.
    """

    def __init__(self, transport: Transport, algorithm: GossipAlgorithm, init: InitContext, update: Tensor) -> None:
        node = transport.rank
        codec = algorithm.wire(init.layout)
        nbytes = codec.nbytes if codec else update.nbytes
        self._transport = transport
        self._node = node
        self._mixings = algorithm.mixings(transport.size)
        self._compressor = Compressor(codec, False, init.stream, tells=True) if codec else None
        self._outgoing = transport.alloc(align_up(nbytes)) if codec else update.view(torch.uint8)
        self._encoded = self._outgoing[:nbytes]
        self._neighbourhoods = [
            transport.neighbourhood(mixing.in_neighbours(node), mixing.out_neighbours(node), self._outgoing.numel())
            for mixing in self._mixings
        ]
        most_values = max(len(mixing.rows[node]) for mixing in self._mixings)
        self._decoded = [torch.zeros_like(update) for _ in range(most_values if codec else 0)]
        self._traffic = [
            (nbytes * len(mixing.out_neighbours(node)), nbytes * len(mixing.in_neighbours(node)))
            for mixing in self._mixings
        ]
        self._dtype = init.layout.dtype
        self._shape = (update.numel() // init.layout.numel, init.layout.numel)
        self.values: list[Value] = []
        self.own_index = 0
        self.select_graph(0)

    def select_graph(self, version: int) -> None:
        """Set `bytes_up` and `bytes_down` for round number `version`, as each round may have another graph."""
        self.bytes_up, self.bytes_down = self._traffic[version % len(self._traffic)]

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        """If the update is not finite, a codec encodes zeros instead, since neighbours wait for something."""
        is_finite = super().submit(vector, buffers, samples)
        if self._compressor:
            self._compressor.encode(vector if is_finite else vector.zero_(), self._encoded)
        return is_finite

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        """Exchange on the graph of round number `version`; the result is in `values`, and `vector` stays as it is."""
        graph = version % len(self._mixings)
        exchange = self._neighbourhoods[graph].exchange(self._outgoing)
        await wait_for(self._transport, exchange)
        received = iter(exchange.values())
        self.values = []
        for index, (node, weight) in enumerate(self._mixings[graph].rows[self._node]):
            if node == self._node:
                self.own_index = index
                value = self._compressor.sent if self._compressor else vector  # as the neighbours decode it
            else:
                value = self._decode(next(received), index)
            self.values.append(Value(weight, value.view(self._shape)))
        return vector

    def _decode(self, memory: Tensor, index: int) -> Tensor:
        if not self._compressor:
            return memory.view(self._dtype)
        self._compressor.codec.decode(memory[: self._encoded.numel()], self._decoded[index])
        return self._decoded[index]

    def state_dict(self) -> tuple[dict[str, Any], dict[str, Any]]:
        return dict(self._compressor.state) if self._compressor else {}, {}

    def load_state_dict(self, own: dict[str, Any], replicated: dict[str, Any]) -> None:
        if self._compressor:
            self._compressor.state.update(own)


class GossipWorker(PeerWorker):
    """A peer that exchanges updates only with its neighbours, and sends rank 0 its weights with each snapshot."""

    _reducer: NeighbourExchange

    def __init__(self, transport: Transport, workers: Transport, job: Job, context: RankContext) -> None:
        super().__init__(transport, workers, job, context)
        nbytes = Arena.nbytes(context.layout, 0)
        self._next_own_epoch = 0
        self._has_bad_gradient = False
        self._weights_message = Arena(context.layout, 0, transport.alloc(nbytes))
        self._weights_channel = transport.channel(transport.peers[tags.MASTER], tags.NODE_WEIGHTS, nbytes)

    def _make_reducer(self) -> NeighbourExchange:
        return NeighbourExchange(self._workers, self._job.gossip, self._init_context(), self.model.update)

    def _init_context(self) -> InitContext:
        node = self._workers.rank
        nodes = self._workers.size
        neighbours = len(self._job.gossip.mixings(nodes)[0].in_neighbours(node))
        return self._job.init_context(node + 1, nodes, self._context.layout, self._context.groups, neighbours)

    # Batches.

    def _assign_batches(self, epoch: int) -> None:
        """Assign the node's own epochs, whatever that of the run."""
        first, stop = self._partition.own_share
        self._next_own_epoch = max([self._next_own_epoch, *(span.epoch + 1 for span in self._remaining_spans())])
        while len({span.epoch for span in self._remaining_spans()}) < _EPOCHS_AHEAD:
            self._engine.assign(BatchSpan(self._next_own_epoch, first, stop - first))
            self._next_own_epoch += 1

    @property
    def _has_batches(self) -> bool:
        return True

    def _remaining_spans(self) -> list[BatchSpan]:
        return self._engine.prefetcher.spans

    def _advance_epoch(self, stats: list[RoundStats]) -> None:
        self.progress.epoch = min(self._job.epochs, self.progress.samples_done // self._epoch_samples)

    # One round.

    async def _compute(self) -> ComputeResult:
        """Compute a full number of batches in every round, if need be across the end of the node's own epoch."""
        self._has_bad_gradient = False
        batches = self._job.algorithm.batches(self.progress.epoch)
        refill = partial(self._assign_batches, self.progress.epoch)
        return await self._engine.compute(batches, self._before_batch, self._after_batch, refill)

    def _after_batch(self, samples: int) -> None:
        if is_all_finite(self.model.gradient):
            super()._after_batch(samples)
        else:
            self._has_bad_gradient = True

    def _submit_update(self, result: ComputeResult) -> bool:
        """The node sends its update even if a gradient was left out, since its neighbours wait for it."""
        self.model.gather_int_buffers()
        if self._has_bad_gradient:
            self._engine.restore_buffers()
        self._reducer.select_graph(self.progress.version)
        is_finite = self._reducer.submit(self.model.make_update(), self.model.arena.buffers, result.samples)
        if not is_finite:
            self._engine.restore_buffers()
        return is_finite and not self._has_bad_gradient

    async def _reduce(self, stats: list[RoundStats]) -> Tensor:
        samples = [worker.samples for worker in stats]
        return await self._reducer.reduce(self.model.update, samples, self.progress.version)

    def _apply(self, stats: list[RoundStats], merged: Tensor | None, bad_updates: int) -> None:
        self._job.gossip.mix(self.model.x, self._reducer.values, self._reducer.own_index, self.model.state)
        self.progress.version += 1
        if not bad_updates:
            self.progress.bad_in_a_row = 0

    # Snapshots.

    async def _send_own_weights(self) -> None:
        message = self._weights_message
        message.vector.copy_(self._model_weights())
        message.copy_buffers(self.model.arena)
        header = Header(Kind.NODE_WEIGHTS, version=self.progress.rounds, nbytes=message.storage.numel())
        await wait_for(self.transport, self._weights_channel.send(header, message.storage))

    def _model_weights(self) -> Tensor:
        return self._job.gossip.shown(self.model.x, self.model.state)

    def _private_weights(self) -> dict[str, Tensor]:
        return {"vector": self.model.x, "buffers": self.model.arena.buffers}

    # After another node is lost.

    def _adopt_weights(self, parts: Mapping[str, Tensor]) -> None:
        """Each node keeps its own weights, unless it has none yet."""
        if self.progress.rounds == NOT_BEGUN:
            super()._adopt_weights(parts)

    async def _join(self, group: NewGroup) -> None:
        await super()._join(group)
        self._job.gossip.rejoin(self.model.x, self._init_context(), self.model.state)
