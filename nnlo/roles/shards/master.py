"""Rank 0 among several servers: the master of the first slice, and its store, which leads the other servers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.comm.base import Channel, Transport, Waitable
from nnlo.comm.messages import Header, Opening
from nnlo.comm.trace import Mark
from nnlo.errors import PeerLost
from nnlo.optim import FlatOptimizer
from nnlo.roles.context import RankContext
from nnlo.roles.control import Control
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.server.master import Master
from nnlo.roles.server.send_buffers import SendBuffer
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.shards.orders import LineReader, OrderKind, lost_server_error, send_lines
from nnlo.roles.shards.partition import norm_limit, sends_norm, slice_wire
from nnlo.roles.shards.store import OptimizerStates, SliceStore
from nnlo.storage.blob_channel import BlobChannel, Timeout
from nnlo.storage.serialize import Tree
from nnlo.tensors.flat import Arena
from nnlo.training.plan.job_plan import JobPlan


class ShardedMaster(Master):
    """The master of a job with several servers. Its `LeadStore` passes each decision on to the other servers.

    An asynchronous update counts once its first slice has arrived here. A synchronous update reaches all slices or
    none: if its worker is lost before the step, its batches are assigned to others.
    """

    _store: LeadStore

    def _make_store(self, transport: Transport, job: JobPlan, context: RankContext) -> LeadStore:
        store = LeadStore(transport, job, context)
        self._sends_norm = sends_norm(job)
        self._prepares = context.plan.is_synchronous and (transport.is_fault_tolerant or norm_limit(job) is not None)
        further_headers = (len(context.slices) - 1) * Arena.sums_end(store.wire.sums)
        self._update_bytes = WireFormat.for_messages(job, context.layout).update_bytes + further_headers
        return store

    @property
    def arena(self) -> Arena:
        return self._store.whole

    async def _serve(self) -> None:
        store = self._store
        average = self.validation.model.average
        await store.start(self.controller.control, average, self._failure_detector, self.recorder.record_sent)
        await super()._serve()
        await self._gather_centre()
        store.order(OrderKind.STOP)
        store.send_orders()

    async def _wait(self, sources: Sequence[Waitable], began: Mark) -> list[Waitable]:
        self._store.send_orders()
        return await super()._wait(sources, began)

    async def _gather_centre(self, for_checkpoint: bool = False) -> None:
        await self._store.gather(for_checkpoint)
        if self._store.whole_average is not None:
            self.validation.model.average = self._store.whole_average

    def _update_average(self, decay: float) -> None:
        self._store.update_average(decay)

    # Steps.

    def _on_update(self, peer: int, header: Header) -> None:
        if header.has_payload:
            self.recorder.record_received(peer, self._update_bytes - header.nbytes)  # the other slices
        super()._on_update(peer, header)

    async def _take_step(self, senders: Sequence[int]) -> None:
        store = self._store
        sent = [self._as_update(peer, self._pending[peer]) for peer in senders if self._pending[peer].has_payload]
        fresh = [update for update in sent if store.is_fresh(update.info) and not self._phase.is_stopping]
        if fresh and self._prepares:
            store.configure(self.controller.control, store.lr_factor)  # what is frozen does not count for the norm
            if missing := await store.prepare(fresh):
                for peer in sorted(missing):
                    self.transport.evict(peer)  # it may only hang
                    self._on_workers_lost([peer], PeerLost(peer))
                return
        if len(fresh) < len(sent):
            applied = {update.info.sender for update in fresh}
            store.order(OrderKind.DISCARD, [update.info.sender for update in sent if update.info.sender not in applied])
        await super()._take_step(senders)

    def _admit(self, updates: Sequence[ReceivedUpdate]) -> list[ReceivedUpdate]:
        admitted = super()._admit(updates)
        if self._sends_norm and admitted:
            self._store.norm = admitted[0].sums.pop()
        return admitted

    def _on_workers_lost(self, workers: Sequence[int], lost: PeerLost) -> None:
        self._store.order(OrderKind.FORGET, workers)
        if self.plan.is_synchronous:
            for peer in workers:
                self._pending.pop(peer, None)
        super()._on_workers_lost(workers, lost)

    # Checkpoints know workers by the ranks that they have with one server.

    def state_dict(self) -> Tree:
        state = super().state_dict()
        return {**state, "recorder": _shift_ranks(state["recorder"], 1 - self.job.topology.servers)}

    def _load_pattern_state(self, restored: RestoredCheckpoint) -> bool:
        restored.master.recorder = _shift_ranks(restored.master.recorder, self.job.topology.servers - 1)
        return super()._load_pattern_state(restored)


def _shift_ranks(recorder_state: Tree, by: int) -> Tree:
    return {**recorder_state, "tallies": {rank + by: tally for rank, tally in recorder_state["tallies"].items()}}


class LeadStore(SliceStore):
    """The store of the first slice. It orders the other servers to repeat each of its steps and replies.

    Orders are collected until `send_orders`, so that a busy rank 0 sends few messages. The coroutines raise
    TrainingError if a server is lost.

    Attributes:
        whole: All weights and buffers, as of the last `gather`.
        whole_average: The moving average of all weights, as of the last `gather`.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        super().__init__(transport, job, context)
        layout = context.layout
        self.whole = Arena(layout, 0, torch.zeros(Arena.nbytes(layout, 0), dtype=torch.uint8, device="cpu"))
        self.whole_average: Tensor | None = None
        self._transport = transport
        self._slices = context.slices
        self._servers = transport.peers[1 : len(context.slices)]
        self._readers = [LineReader(transport, peer) for peer in self._servers]
        self._blobs: list[BlobChannel] = []
        self._orders: list[list[Any]] = []
        self._is_gathered = False
        self._other_states: list[Tree] = []  # from `gather` for `state_dict`, or from `load_state_dict` for `start`
        self._optimizer_states = None
        if job.optimizer and isinstance(optimizer := self.state.get("optimizer"), FlatOptimizer):
            self._optimizer_states = OptimizerStates(job.optimizer, context.optimized, context.slices, optimizer)
        wires = [slice_wire(job, layout, part) for part in context.slices[1:]]
        self._other_weights_bytes = sum(wire.weights_bytes for wire in wires)
        self._other_reply_bytes = sum(wire.reply_bytes for wire in wires)

    async def start(
        self, control: Control, average: Tensor | None, timeout: Timeout, record_sent: Callable[[int, int], None]
    ) -> None:
        """Give each server its slice of `whole`, or of the state that was loaded.

        Args:
            control: The settings of the optimizer.
            average: The moving average of the whole weights, if it exists already.
            timeout: Evicts a server that hangs.
            record_sent: Counts the bytes that the other servers send to a worker.
        """
        self._timeout = timeout
        self._record_sent = record_sent
        self._blobs = [BlobChannel(self._transport, peer, timeout) for peer in self._servers]
        self.average = None if average is None else self.part.view(average).clone()
        if not self._other_states:
            self.arena.vector.copy_(self.part.view(self.whole.vector))
            self.arena.copy_buffers(self.whole)
        states = self._other_states or [{"vector": part.view(self.whole.vector)} for part in self._slices[1:]]
        self._other_states = []
        try:
            for blobs, part, state in zip(self._blobs, self._slices[1:], states, strict=True):
                own_average = None if average is None else part.view(average)
                await blobs.send_tree({**state, "control": vars(control), "average": own_average})
        except PeerLost as lost:
            raise lost_server_error(self._transport, lost.peer) from None

    # Orders.

    def order(self, command: OrderKind, workers: Collection[int] = (), *arguments: Any) -> None:
        """Add an order for all other servers."""
        self._orders.append([command, list(workers), *arguments])

    def send_orders(self) -> None:
        if self._orders:
            send_lines(self._transport, [reader.channel for reader in self._readers], self._orders)
            self._orders = []

    def configure(self, control: Control, factor: float) -> None:
        if control is not self.control:
            self.order(OrderKind.CONTROL, (), vars(control))
        super().configure(control, factor)

    async def prepare(self, updates: Sequence[ReceivedUpdate]) -> set[int]:
        """Wait until all servers have the updates of a synchronous step, and set `norm`.

        Returns:
            The workers whose update has not reached every server.
        """
        self.order(OrderKind.PREPARE, [update.info.sender for update in updates])
        self.send_orders()
        total = self.squared_norm(updates)
        missing: set[int] = set()
        for reader in self._readers:
            absent, squared = await self._receive_answer(reader)
            missing.update(absent)
            total += squared
        self.norm = total**0.5
        return missing

    async def _receive_answer(self, reader: LineReader) -> Any:
        answers: list[Any] = []
        while not answers:
            reader.channel.post_recv()
            if not await self._transport.wait([reader.channel], self._timeout.deadline()):
                self._timeout.evict([reader.channel.peer])
                raise lost_server_error(self._transport, reader.channel.peer)
            try:
                answers = reader.read()
            except PeerLost as lost:
                raise lost_server_error(self._transport, lost.peer) from None
        return answers[0]

    def apply(self, updates: Sequence[ReceivedUpdate], workers: int, replies: int) -> SendBuffer | None:
        infos = [update.info for update in updates]
        senders = [info.sender for info in infos]
        self.order(OrderKind.STEP, senders, infos, self.version + 1, replies, self.lr_factor, self.norm)
        if self._plan.is_synchronous:  # all servers step at the same time
            self.send_orders()
        self._is_gathered = False
        result = super().apply(updates, workers, replies)
        if result is not None:
            result.version = self.version
        return result

    def flush(self) -> None:
        self.order(OrderKind.FLUSH)
        self._is_gathered = False
        super().flush()

    def update_average(self, decay: float) -> None:
        self.order(OrderKind.AVERAGE, (), decay)
        super().update_average(decay)

    def send_buffer(self, channel: Channel, header: Opening, buffer: SendBuffer) -> None:
        self.order(OrderKind.SEND_RESULT, [channel.peer], buffer.version)
        self._record_sent(channel.peer, self._other_reply_bytes)
        super().send_buffer(channel, header, buffer)

    def send_weights(self, channel: Channel, header: Opening, peers: Collection[int], restart: bool) -> None:
        self.order(OrderKind.SEND_WEIGHTS, peers, restart)
        self._record_sent(channel.peer, self._other_weights_bytes if restart else self._other_reply_bytes)
        super().send_weights(channel, header, peers, restart)

    # All slices together.

    async def gather(self, for_checkpoint: bool) -> None:
        """Bring `whole` and `whole_average` up to date; `for_checkpoint`, also fetch what `state_dict` needs."""
        if self._is_gathered and not for_checkpoint:
            self.send_orders()
            return
        self.order(OrderKind.GATHER, (), for_checkpoint)
        self.send_orders()
        began = self._transport.trace.now()
        try:
            others = [await blobs.receive_tree("a server") for blobs in self._blobs]
        except PeerLost as lost:
            raise lost_server_error(self._transport, lost.peer) from None
        self._transport.trace.add("idle", began)
        torch.cat([self.arena.vector, *(other["state"]["vector"] for other in others)], out=self.whole.vector)
        self.whole.copy_buffers(self.arena)
        if self.average is not None:
            self.whole_average = torch.cat([self.average, *(other["average"] for other in others)])
        for other in others:
            for name, tally in other["tallies"].items():
                self.state[name] += tally
        self._other_states = [other["state"] for other in others] if for_checkpoint else []
        self._is_gathered = True

    def state_dict(self, numbers: Mapping[int, int]) -> dict[str, Any]:
        """Join the slices into the state of a single server. Call this once after each `gather` for a checkpoint."""
        states = [super().state_dict(numbers), *self._other_states]
        self._other_states = []
        first = states[0]
        algorithm = {
            name: self._join(name, [state["algorithm"][name] for state in states]) for name in first["algorithm"]
        }
        moves = {
            number: [torch.cat([state["moves"][number][0] for state in states]), codec_state]
            for number, (_, codec_state) in first["moves"].items()
            if all(number in state["moves"] for state in states)  # a lost worker may never have got all slices
        }
        return {**first, "vector": self.whole.vector, "algorithm": algorithm, "moves": moves}

    def _join(self, name: str, values: Sequence[Any]) -> Any:
        """Join the slices of one entry of the algorithm's state. An entry that is not sliced is taken from rank 0."""
        if name == "optimizer" and self._optimizer_states:
            return self._optimizer_states.join(values)
        pairs = zip(values, self._slices, strict=True)
        is_sliced = name not in self._algorithm.tallies and all(
            _has_length(value, part.stop - part.start) for value, part in pairs
        )
        return torch.cat(list(values)) if is_sliced else values[0]

    def _split(self, name: str, value: Any) -> Sequence[Any]:
        """Split one entry of the algorithm's state into a value for each slice; the inverse of `_join`."""
        others = len(self._slices) - 1
        if name == "optimizer" and self._optimizer_states:
            return self._optimizer_states.split(value)
        if name in self._algorithm.tallies and value is not None:
            return [value, *[torch.zeros_like(value)] * others]
        if _has_length(value, self._slices[-1].stop):
            return [part.view(value).clone() for part in self._slices]
        return [value] * len(self._slices)

    def load_state_dict(self, state: dict[str, Any], peers: Mapping[int, int]) -> None:
        for name in ("vector", "buffers", "counters"):
            getattr(self.whole, name).copy_(state[name])
        algorithm = {name: self._split(name, value) for name, value in state["algorithm"].items()}
        states = [
            {
                **state,
                **{name: state[name][:0] for name in ("buffers", "counters") if index},
                "vector": part.view(state["vector"]),
                "algorithm": {name: values[index] for name, values in algorithm.items()},
                "moves": {number: [part.view(held).clone(), codec] for number, (held, codec) in state["moves"].items()},
            }
            for index, part in enumerate(self._slices)
        ]
        self._other_states = [{"state": other, "peers": dict(peers)} for other in states[1:]]
        super().load_state_dict(states[0], peers)


def _has_length(value: object, length: int) -> bool:
    return isinstance(value, Tensor) and value.shape == (length,)
