"""The parameter store: the place where the centre weights change.

A master applies the updates that it receives to a `MasterStore`. A worker that applies updates itself, in memory that
all ranks share, does so through a `SharedParameterStore`. Only with Hogwild! does a worker's own optimizer step them.
"""

from __future__ import annotations

import copy
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial, reduce
from typing import Any

import torch
from torch import Tensor

from nnlo.algos import InitContext, ServerAlgorithm, Update, UpdateInfo
from nnlo.algos.base import State
from nnlo.comm.base import Channel
from nnlo.comm.messages import Header, Opening
from nnlo.compress import Codec
from nnlo.model.metric_sums import update_weight
from nnlo.model.running_statistics import BatchEffect, RunningStatistics, combine_effects
from nnlo.optim.flat_optimizer import FlatOptimizer
from nnlo.optim.groups import OptimizedModel
from nnlo.roles.control import Control
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.plan import ExchangePlan
from nnlo.roles.server.delta_encoder import DeltaEncoder
from nnlo.roles.server.send_buffers import CopyOnWriteWeights, SendBuffer, SendBufferPool
from nnlo.roles.server.wire import WireFormat
from nnlo.storage.serialize import algorithm_state_dict, load_algorithm_state
from nnlo.tensors.flat import Arena
from nnlo.tensors.missing import MissingFinder
from nnlo.tensors.placement import HOST
from nnlo.tensors.staging import Staging


class ParameterStore(ABC):
    """The centre weights, and the algorithm's master side that steps them.

    Attributes:
        state: The algorithm's state on the master, with the optimizer.
        lr_factor: The factor of the learning rate.
        control: What rank 0 has changed, as of the last step.
    """

    def __init__(self, algorithm: ServerAlgorithm, plan: ExchangePlan, weights: Tensor, init: InitContext) -> None:
        self._algorithm = algorithm
        self._plan = plan
        self._deferred_step: Callable[[], object] | None = None
        self._defers_steps = False
        self._statistics = RunningStatistics(init.layout, HOST) if init.layout.norms else None
        self.state = algorithm.init_master(weights, init)
        self.lr_factor = 1.0
        self.control = Control()

    def configure(self, control: Control, factor: float) -> None:
        """Set the optimizer's settings and the factor of the learning rate for the next step."""
        if control is not self.control:
            self.control = control
            control.configure(self.state)
        if factor != self.lr_factor:
            self.lr_factor = factor
            self._algorithm.scale(factor, self.state)

    def is_fresh(self, info: UpdateInfo) -> bool:
        """Whether the algorithm accepts an update of this staleness."""
        return self._algorithm.accepts(info, self.state)

    def step(self, updates: Sequence[ReceivedUpdate], workers: int) -> Tensor:
        """Merge the updates of a step, and step the centre weights and buffers; returns the algorithm's reply.

        `workers` is the number of workers in the job.
        """
        arena = self._make_writable()
        if not self.control.frozen:
            return self._step(arena, updates, workers)
        with self.control.keep_frozen(arena.vector):
            return self._step(arena, updates, workers)

    def _step(self, arena: Arena, updates: Sequence[ReceivedUpdate], workers: int) -> Tensor:
        if len(updates) == 1:
            messages: Sequence[Sequence[ReceivedUpdate]] = (updates,)
            infos = [updates[0].info]
            vectors = [Update(self._vector(updates[0]), infos[0])]
        else:
            by_message: dict[int, list[ReceivedUpdate]] = {}  # an aggregator combines several updates in one
            for update in updates:
                by_message.setdefault(update.arena.storage.data_ptr(), []).append(update)
            messages = list(by_message.values())
            infos = [update.info for update in updates]
            index = self._plan.weight_index
            vectors = [Update(self._vector(each[0]), combined_info(each, index), len(each)) for each in messages]
        if arena.layout.mutations:
            arena.layout.apply_mutations(arena.vector, _mean_buffers(messages).to(arena.vector.device))
        reply = merged = self._merge(vectors, arena.vector)
        if self._defers_steps:
            self._deferred_step = partial(self._algorithm.step, arena.vector, merged, infos, self.state)
        else:
            reply = self._algorithm.step(arena.vector, merged, infos, self.state)
        if arena.has_buffers:
            weight = 1.0 if self._plan.is_synchronous else len(updates) / workers
            self._step_buffers(arena, messages, weight)
        return reply

    def _step_buffers(self, arena: Arena, messages: Sequence[Sequence[ReceivedUpdate]], weight: float) -> None:
        """Let the running statistics follow the batches of the messages, and merge all other buffers by `weight`."""
        statistics = self._statistics
        if statistics is None:
            merge_buffers(arena, messages, weight)
            return
        stepped = statistics.apply(merge_effects(statistics, messages), statistics.read(arena.buffers, arena.counters))
        merge_buffers(arena, messages, weight)
        statistics.write(stepped, arena.buffers, arena.counters)

    def _merge(self, updates: Sequence[Update], weights: Tensor) -> Tensor:
        return self._algorithm.merge(updates, weights, self.state)

    @abstractmethod
    def _make_writable(self) -> Arena:
        """The centre weights and buffers, in memory that may be written."""

    @abstractmethod
    def _vector(self, update: ReceivedUpdate) -> Tensor:
        """The vector of an update, shape (n,)."""


class SharedParameterStore(ParameterStore):
    """A worker's access to centre weights in shared memory. Steps need the lock.

    Args:
        arena: The shared weights and buffers.
        init: What the algorithm builds its master's state from.
        vectors: Where the update of each worker lies that this worker may have to apply, by peer id.
    """

    def __init__(
        self,
        algorithm: ServerAlgorithm,
        plan: ExchangePlan,
        arena: Arena,
        init: InitContext,
        vectors: Mapping[int, Tensor],
    ) -> None:
        super().__init__(algorithm, plan, arena.vector, init)
        self._arena = arena
        self._vectors = vectors

    def step_fused(self, update: ReceivedUpdate, workers: int, x: Tensor, worker_state: State) -> None:
        """Instead of `step`, change the centre weights and a worker's own, `x`, in one pass."""
        if self.control.frozen:
            with self.control.keep_frozen(self._arena.vector):
                self._algorithm.meet(x, self._arena.vector, worker_state)
        else:
            self._algorithm.meet(x, self._arena.vector, worker_state)
        if self._arena.has_buffers:
            self._step_buffers(self._arena, [[update]], 1 / workers)

    def _make_writable(self) -> Arena:
        return self._arena

    def _vector(self, update: ReceivedUpdate) -> Tensor:
        return self._vectors[update.info.sender]


class MasterStore(ParameterStore):
    """The master's store: it also decodes updates, encodes and sends replies, and is saved in checkpoints.

    Args:
        allocate: Allocates memory to send from.
        shared_weights: The memory of the centre weights, if workers share it.
        device: Where the weights are stepped (--master-gpu). Updates are decoded and replies encoded there, so only
            compressed bytes cross. The buffers stay on the host.

    Attributes:
        version: The number of steps.
        deltas: Encodes the replies, if they are compressed differences.
    """

    def __init__(
        self,
        algorithm: ServerAlgorithm,
        plan: ExchangePlan,
        wire: WireFormat,
        init: InitContext,
        allocate: Callable[[int], Tensor],
        shared_weights: Tensor | None = None,
        device: torch.device = HOST,
    ) -> None:
        def allocate_centre() -> Arena:
            return wire.weights_arena(allocate(wire.weights_bytes) if shared_weights is None else shared_weights)

        self.wire = wire
        self._staging = Staging(device)
        self._finder: MissingFinder | None = None  # only on a device
        if device == HOST:
            self._centre = CopyOnWriteWeights(allocate_centre)
        else:
            assert isinstance(init.groups, OptimizedModel)
            self._centre = _DeviceWeights(allocate_centre, self._staging)
            self._finder = MissingFinder(wire.layout.parameters, init.groups.missing)
            self._finder.log.is_complete = True  # it is told of every update
        self._encoded_replies = SendBufferPool(lambda: wire.reply_arena(allocate(wire.reply_bytes)))
        self._decoder = None if wire.levels else wire.update_codec
        self._decoded: dict[int, Tensor] = {}
        self._reply_codec = None if plan.replies_delta else wire.reply_codec
        self._reply_codec_state = self._reply_codec.init(init.seed) if self._reply_codec else None
        weights = self._centre.stepped.vector
        has_deltas = wire.reply_codec and plan.replies_delta
        self.deltas = DeltaEncoder(allocate, wire, init.seed, weights.device) if has_deltas else None
        self.version = 0
        super().__init__(algorithm, plan, weights, init)
        self._defers_steps = plan.replies_merged

    @property
    def arena(self) -> Arena:
        """The centre weights and buffers, for reading only."""
        return self._centre.arena

    @property
    def learning_rate(self) -> float:
        """The learning rate of the last step; if workers take steps of their own, theirs."""
        if not math.isnan(self._algorithm.rate):
            return self._algorithm.rate * self.lr_factor
        # A worker on a GPU shares the optimizer, and may have set the rate for an update that was then refused.
        self._algorithm.scale(self.lr_factor, self.state)
        optimizer = self.state.get("optimizer")
        return optimizer.lr if optimizer else math.nan

    def describe(self, peer: int, header: Header) -> UpdateInfo:
        """Where an update comes from, and its staleness if it is applied now."""
        return UpdateInfo(peer, header.version, self.version - header.version, header.samples)

    def decode_ahead(self, peer: int, arena: Arena) -> None:
        """Decode an update of a synchronous step on arrival, while other workers are still computing."""
        if self._decoder:
            self._decode(self._decoder, arena, peer)

    def apply(self, updates: Sequence[ReceivedUpdate], workers: int, replies: int) -> SendBuffer | None:
        """Take a `step`, and prepare its reply. Call `finish_step` before the centre weights are read.

        Args:
            workers: The number of workers in the job.
            replies: The number of workers that get the reply.

        Returns:
            The reply, for `send_buffer`; None if the reply is the centre weights.
        """
        before = None
        if self._plan.replies_before_step:
            before = self._centre.reserve(replies)
        reply = self.step(updates, workers)
        self.version += 1
        if self._reply_codec is None:
            return before
        assert self._reply_codec_state is not None
        buffer = self._encoded_replies.acquire()
        buffer.reserved = replies
        encoded = self._staging.mirror(buffer.arena.payload)
        self._reply_codec.encode(reply, encoded, self._reply_codec_state)
        self._staging.download((buffer.arena.payload, encoded))
        buffer.arena.copy_buffers(self._centre.stepped)
        self._encoded_replies.release(buffer)
        return buffer

    def finish_step(self) -> None:
        """Complete the last step, if it was deferred so that its reply could be sent first."""
        if self._deferred_step:
            self._deferred_step()
            self._deferred_step = None

    def find_stepper(self) -> FlatOptimizer | None:
        """The optimizer of the centre weights, after the last step; None if the workers' own optimizers step."""
        self.finish_step()
        return self.state.get("optimizer") if self._algorithm.optimizes_on_master else None

    def flush(self) -> None:
        """Apply the updates that the algorithm has added up for a step that will not be complete."""
        if self._algorithm.aggregate > 1:
            self._algorithm.flush(self._make_writable().vector, self.state)

    def send_buffer(self, channel: Channel, header: Opening, buffer: SendBuffer) -> None:
        """Send the reply that `apply` has prepared in `buffer`."""
        pool = self._encoded_replies if self._reply_codec else self._centre
        pool.send(channel, header, buffer)

    def send_weights(self, channel: Channel, header: Opening, peers: Collection[int], restart: bool) -> None:
        """Send the centre weights to these workers: in full for a `restart`, else as a reply, which may be a delta."""
        self.finish_step()
        deltas = self.deltas
        arena = self._centre.stepped
        if restart and deltas and self._plan.is_pipelined and min(peers) in deltas.restored:
            deltas.send_held_weights(min(peers), channel, header, arena)
        elif restart or not deltas:
            self._centre.send_current(channel, header)
            arena = self._centre.stepped
        for peer in peers:
            weights = arena.vector
            if deltas and restart:
                weights = deltas.reset(peer, weights)
            elif deltas:
                weights = deltas.send(peer, channel, header, arena)
            self._algorithm.answered(peer, weights, self.state)

    def _make_writable(self) -> Arena:
        return self._centre.make_writable()

    def _vector(self, update: ReceivedUpdate) -> Tensor:
        if self._decoder is not None:
            if self._plan.is_synchronous:
                return self._decoded[update.info.sender]
            return self._decode(self._decoder, update.arena, 0)
        vector = self.wire.plain_vector(update.arena)
        if self._finder is not None and self._plan.sends_gradient and self._algorithm.keeps_missing:
            self._finder.log.note(slot.offset for slot in self._finder(vector))
        return self._upload(vector)

    def _decode(self, codec: Codec[Any], arena: Arena, slot: int) -> Tensor:
        if slot not in self._decoded:
            self._decoded[slot] = codec.room(self._staging.device)
        codec.decode(self._upload(arena.payload), self._decoded[slot])
        return self._decoded[slot]

    def _upload(self, host: Tensor) -> Tensor:
        if self._staging.device == HOST:
            return host
        moved = torch.empty_like(host, device=self._staging.device)
        self._staging.upload(moved, host)
        return moved

    def state_dict(self, numbers: Mapping[int, int]) -> dict[str, Any]:
        """The store's part of a checkpoint; `numbers` are those of the workers, by peer id."""
        return {
            "vector": self.arena.vector,
            "buffers": self.arena.buffers,
            "counters": self.arena.counters,
            "version": self.version,
            "factor": self.lr_factor,
            "algorithm": algorithm_state_dict(self._algorithm, self.state),
            "replies": self._reply_codec_state,
            "moves": self.deltas.state_dict(numbers) if self.deltas else {},
        }

    def load_state_dict(self, state: dict[str, Any], peers: Mapping[int, int]) -> None:
        """Restore a `state_dict`, before any message is sent. `peers` maps the numbers of restored workers to ids."""
        for name in ("vector", "buffers", "counters"):
            getattr(self.arena, name).copy_(state[name])
        self.version = state["version"]
        self.lr_factor = state["factor"]
        if state["replies"] is not None:  # workers that shared the centre got no replies
            self._reply_codec_state = state["replies"]
        load_algorithm_state(self.state, state["algorithm"])
        if self._algorithm.aggregate == 1:  # no later step would apply a partial sum
            self._algorithm.flush(self._make_writable().vector, self.state)
        if self.deltas:
            self.deltas.load_state_dict(state["moves"], peers)


def merge_buffers(arena: Arena, messages: Sequence[Sequence[ReceivedUpdate]], weight: float) -> None:
    """Move the float buffers of `arena` by `weight` towards the mean of those in the messages, weighted by samples.

    A synchronous step thus takes that mean, and an asynchronous one gives each sender a weight of 1 / M with M workers.
    BatchNorm's batch counters become the largest; all other state that cannot be averaged is that of the first message.
    """
    if arena.buffers.numel():
        arena.buffers.lerp_(_mean_buffers(messages), weight)
    if arena.counters.numel():
        counters = [message[0].arena.counters for message in messages]
        largest = reduce(torch.maximum, counters, arena.counters)
        torch.where(arena.batch_counts, largest, counters[0], out=arena.counters)


def merge_effects(statistics: RunningStatistics, messages: Sequence[Sequence[ReceivedUpdate]]) -> BatchEffect:
    """The effect that the batches of all these messages have on the running statistics."""
    return combine_effects([statistics.read_effect(message[0].arena.effect) for message in messages])


def _mean_buffers(messages: Sequence[Sequence[ReceivedUpdate]]) -> Tensor:
    """The mean of the float buffers in the messages, weighted by samples."""
    counts = [sum(update.header.samples for update in message) for message in messages]
    total = sum(counts)
    parts = [message[0].arena.buffers * (count / total) for message, count in zip(messages, counts, strict=True)]
    return torch.stack(parts).sum(0) if len(parts) > 1 else parts[0]


def combined_info(message: Sequence[ReceivedUpdate], weight_index: int | None) -> UpdateInfo:
    """Describe a combined update for merging: the info of its first update, with the weight of all as samples."""
    first = message[0].info
    if len(message) == 1 and weight_index is None:
        return first
    weight: Any = sum(update_weight(update.info.samples, update.sums, weight_index) for update in message)
    return first._replace(samples=weight)


class _DeviceWeights(CopyOnWriteWeights):
    """The centre weights on a device, with a copy on the host that is updated whenever it is read or sent.

    Until the first step, `arena` may also be written to.
    """

    def __init__(self, allocate: Callable[[], Arena], staging: Staging) -> None:
        super().__init__(allocate)
        self._staging = staging
        self._vector = staging.mirror(self._current.arena.vector)
        self._has_stepped = False
        self._needs_upload = False
        self._needs_download = False

    @property
    def arena(self) -> Arena:
        self._download()
        self._needs_upload = not self._has_stepped
        return self._current.arena

    @property
    def stepped(self) -> Arena:
        if self._needs_upload:
            self._staging.upload(self._vector, self._current.arena.vector)
            self._needs_upload = False
        arena = copy.copy(self._current.arena)
        arena.vector = self._vector
        return arena

    def make_writable(self) -> Arena:
        super().make_writable()
        self._has_stepped = self._needs_download = True
        return self.stepped

    def reserve(self, replies: int) -> SendBuffer:
        self._download()
        return super().reserve(replies)

    def send_current(self, channel: Channel, header: Opening) -> None:
        self._download()
        super().send_current(channel, header)

    def _download(self) -> None:
        """Update the host's copy. No reply is disturbed: none has been sent from it since `make_writable`."""
        if self._needs_download:
            self._staging.download((self._current.arena.vector, self._vector))
            self._needs_download = False
