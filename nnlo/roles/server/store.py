"""Steps of the centre: workers' updates are applied to its weights and buffers."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from nnlo.algos import Lineage, Place, ServerAlgorithm, Update
from nnlo.comm.base import Channel
from nnlo.comm.messages import Flag, Header, Opening
from nnlo.compress import Codec
from nnlo.roles.server.delta_encoder import moves_of
from nnlo.roles.server.send_buffers import CopyOnWriteWeights, SendBuffer, SendBufferPool
from nnlo.roles.server.wire import WireFormat
from nnlo.tensors.flat import Arena
from nnlo.training.checkpoint.serialize import algorithm_state_dict, load_algorithm_state


class ReceivedUpdate(NamedTuple):
    """An update that a worker has sent, and the sums of loss and metrics over its samples."""

    lineage: Lineage
    header: Header
    arena: Arena
    sums: list[float]

    @property
    def peer(self) -> int:
        return self.lineage.sender

    @property
    def finite(self) -> bool:
        return not self.header.flags & Flag.NON_FINITE


class ParameterStore:
    """Applies updates to the centre weights; `version` counts the steps. `storage` allocates memory to send from.

    `common`: the memory of the centre weights if workers share it, else None.
    """

    def __init__(
        self, storage: Callable[[int], Tensor], wires: WireFormat, algorithm: ServerAlgorithm, place: Place,
        common: Tensor | None = None,
    ) -> None:  # fmt: skip
        made = storage if common is None else lambda nbytes: common
        self.centre, self.version = CopyOnWriteWeights(lambda: wires.weights(made(wires.weights_bytes))), 0
        self.replies = SendBufferPool(lambda: wires.reply(storage(wires.reply_bytes)))
        self._wires, self._algorithm = wires, algorithm
        self._decoded: dict[int, Tensor] = {}
        self.moves = moves_of(storage, wires, place.seed)
        self._joint_reply = wires.down if wires.down and not wires.replies_move else None
        self._reply_state = self._joint_reply.init(place.seed) if self._joint_reply else None
        self.state = algorithm.init_master(self.centre.arena.vector, place)
        self.factor = 1.0
        self._rest: Callable[[], object] | None = None

    @property
    def rate(self) -> float:
        """The learning rate of the last step; if workers take steps of their own, theirs."""
        if not math.isnan(self._algorithm.rate):
            return self._algorithm.rate * self.factor
        optimizer = self.state.get("optimizer")
        return optimizer.lr if optimizer else math.nan

    def scale(self, factor: float) -> None:
        """Set the schedule's factor of the learning rate."""
        if factor != self.factor:
            self.factor = factor
            self._algorithm.scale(factor, self.state)

    def lineage(self, peer: int, header: Header) -> Lineage:
        """The lineage of an update, with its staleness if it is applied now."""
        return Lineage(peer, header.version, self.version - header.version, header.samples)

    def accepts(self, lineage: Lineage) -> bool:
        """Whether the algorithm allows this update to be applied now."""
        return self._algorithm.accepts(lineage, self.state)

    def step(self, arrived: Sequence[ReceivedUpdate], workers: int, owed: int) -> SendBuffer | None:
        """Take one step with these updates; `workers`: the number of workers in all.

        Returns what to send to the `owed` senders that are to be answered; None for the centre weights. Call `finish`
        before the centre weights are read.
        """
        kept = self.centre.freeze(owed) if self._algorithm.answers_before else None
        arena = self.centre.writable()
        lineages = [one.lineage for one in arrived]
        parts = messages_of(arrived)
        updates = [Update(self._vector(one[0]), joint(one), len(one)) for one in parts]
        merged = self._algorithm.merge(updates, arena.vector, self.state)
        apply = partial(self._algorithm.step, arena.vector, merged, lineages, self.state)
        if self._algorithm.answers_merged:
            self._rest, reply = apply, merged
        else:
            reply = apply()
        merge_buffers(arena, parts, 1.0 if self._algorithm.synchronous else len(arrived) / workers)
        self.version += 1
        return self._encoded(reply, arena, owed) if self._joint_reply else kept

    def step_alone(self, one: ReceivedUpdate, workers: int) -> None:
        """The same for one asynchronous update, whose sender is to get the centre weights."""
        arena, algorithm = self.centre.writable(), self._algorithm
        merged = algorithm.merge([Update(self._vector(one), one.lineage)], arena.vector, self.state)
        algorithm.step(arena.vector, merged, [one.lineage], self.state)
        if arena.has_buffers:
            merge_buffers(arena, [[one]], 1 / workers)
        self.version += 1

    def finish(self) -> None:
        """Apply the last step to the centre weights, if that is still to be done."""
        if self._rest:
            self._rest()
            self._rest = None

    def arrives(self, peer: int, arena: Arena) -> None:
        """Decode a worker's update if a step has to wait for others, which are still computing."""
        if self._algorithm.synchronous and self._wires.decoder:
            self._decode(self._wires.decoder, arena, peer)

    def _vector(self, one: ReceivedUpdate) -> Tensor:
        """The vector of an update, decoded if it is compressed."""
        decoder = self._wires.decoder
        if decoder is None:
            return self._wires.vector(one.arena)
        return self._decoded[one.peer] if self._algorithm.synchronous else self._decode(decoder, one.arena)

    def _decode(self, codec: Codec[Any], arena: Arena, place: int = 0) -> Tensor:
        """Decode an update into memory number `place`."""
        if place not in self._decoded:
            self._decoded[place] = codec.room()
        codec.decode(arena.payload, self._decoded[place])
        return self._decoded[place]

    def _encoded(self, reply: Tensor, arena: Arena, owed: int) -> SendBuffer:
        pinned = self.replies.fresh()
        pinned.owed = owed
        assert self._joint_reply is not None and self._reply_state is not None
        self._joint_reply.encode(reply, pinned.arena.payload, self._reply_state)
        pinned.arena.copy_buffers(arena)
        self.replies.back(pinned)
        return pinned

    def send(self, channel: Channel, header: Opening, pinned: SendBuffer) -> None:
        """Send what a step has kept for the senders of its updates."""
        (self.replies if self._joint_reply else self.centre).send(channel, header, pinned)

    def send_centre(self, channel: Channel, header: Opening, peers: Collection[int], whole: bool) -> None:
        """Send the centre weights to these workers: `whole` to start from, or as a reply, which may be compressed."""
        self.finish()
        if whole or not self.moves:
            self.centre.send_current(channel, header)
        arena, moves = self.centre.arena, self.moves
        for peer in peers:
            weights = arena.vector
            if moves:
                weights = moves.begin(peer, weights) if whole else moves.send(peer, channel, header, arena)
            self._algorithm.answered(peer, weights, self.state)

    def state_dict(self, numbers: Mapping[int, int]) -> dict[str, Any]:
        """numbers: the workers' numbers, by peer id."""
        arena = self.centre.arena
        return {
            "vector": arena.vector, "buffers": arena.buffers, "counters": arena.counters, "version": self.version,
            "factor": self.factor, "algorithm": algorithm_state_dict(self._algorithm, self.state), "replies": self._reply_state,
            "moves": self.moves.state_dict(numbers) if self.moves and not self._algorithm.pipelined else {},
        }  # fmt: skip

    def load_state_dict(self, state: dict[str, Any], workers: Mapping[int, int]) -> None:
        """Restore that state before any message is sent; `workers`: peer ids by number, of those restored as well."""
        arena = self.centre.arena
        for name in ("vector", "buffers", "counters"):
            getattr(arena, name).copy_(state[name])
        self.version, self.factor = state["version"], state["factor"]
        if state["replies"] is not None:  # workers that shared the centre got no replies
            self._reply_state = state["replies"]
        load_algorithm_state(self.state, state["algorithm"])
        if self.moves:
            self.moves.load_state_dict(state["moves"], workers)

    def report(self) -> dict[str, Any]:
        """The algorithm's figures for the epoch that has just ended."""
        return self._algorithm.report(self.state)


def messages_of(arrived: Sequence[ReceivedUpdate]) -> list[list[ReceivedUpdate]]:
    """The updates grouped by message: one each, or several that a master in between has combined."""
    if len(arrived) == 1:
        return [list(arrived)]
    found: dict[int, list[ReceivedUpdate]] = {}
    for one in arrived:
        found.setdefault(one.arena.storage.data_ptr(), []).append(one)
    return list(found.values())


def joint(together: Sequence[ReceivedUpdate]) -> Lineage:
    """The lineage of a combined update: that of the first, with the samples of all."""
    first = together[0].lineage
    return first if len(together) == 1 else first._replace(samples=sum(one.lineage.samples for one in together))


def merge_buffers(arena: Arena, parts: Sequence[Sequence[ReceivedUpdate]], weight: float) -> None:
    """Move the float buffers by `weight` towards the mean of the senders', weighted by samples.

    A synchronous step thus takes that mean, and an asynchronous one gives each sender a weight of 1 / M with M workers.
    Integer buffers (BatchNorm's batch counter) become the largest.
    """
    if arena.buffers.numel():
        counts = [sum(one.header.samples for one in part) for part in parts]
        means = [part[0].arena.buffers * (count / sum(counts)) for part, count in zip(parts, counts, strict=True)]
        arena.buffers.lerp_(torch.stack(means).sum(0) if len(means) > 1 else means[0], weight)
    for part in parts if arena.counters.numel() else ():
        arena.counters.copy_(arena.counters.maximum(part[0].arena.counters))
