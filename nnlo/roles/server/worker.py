"""A worker: reads batches, computes gradients, exchanges updates for weights.

Saves the state of a worker of a server algorithm for a checkpoint, and restores it.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from nnlo.comm.base import SendRequest, Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.compress import Compressor
from nnlo.data.scheduler import BatchSpan
from nnlo.errors import PeerLost, ProtocolError
from nnlo.logs import LOG
from nnlo.roles.blob_channel import BlobChannel
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.compute.team_engine import computing
from nnlo.roles.context import RankContext
from nnlo.roles.server.wire import WireFormat
from nnlo.tensors.flat import HEADER_BYTES, finite
from nnlo.training.checkpoint.serialize import (
    algorithm_state_dict,
    deserialize,
    load_algorithm_state,
    serialize,
    split_replicated,
)
from nnlo.training.job import Job


class WorkerState:
    """Everything that the next update of `worker` depends on, except for what rank 0 or the first reply tells it."""

    def __init__(self, worker: Worker, parcels: BlobChannel) -> None:
        self._worker, self._parcels, self._forgets = worker, parcels, False

    async def show(self, owed: bool) -> None:
        """Send the state to rank 0."""
        await self._parcels.send(serialize(await self.state_dict(owed)))

    async def state_dict(self, owed: bool) -> dict[str, Any]:
        worker = self._worker
        worker.computing.flat.gather(worker.up.counters)
        return {
            "algorithm": split_replicated(
                algorithm_state_dict(worker.algorithm, worker.state, worker.update), worker.algorithm.alike
            )[0],
            "x": None if worker.algorithm.follows else worker.x,
            "compressor": worker.compressor and worker.compressor.state,
            "buffers": worker.up.buffers,
            "counters": worker.up.counters,
            "computing": await worker.computing.state_dict(),
            "version": worker.version,
            "factor": worker.factor,
            "held": worker.held is not None,
            "owed": owed,
            "waits": worker.waits,
        }

    async def received(self) -> dict[str, Any] | None:
        """This worker's state from a checkpoint, sent by rank 0; None if the worker starts anew.

        Before that come the ranges of batches that it has to compute and the state that all workers share: they are
        restored here.
        """
        told = deserialize(await self._parcels.receive_all(), "the checkpoint")
        for dealt in told["ranges"]:
            self._worker.computing.add(BatchSpan(*dealt))
        load_algorithm_state(self._worker.state, told["alike"])
        self._forgets = self._worker.algorithm.reply_is_move and not told["moves"]
        return deserialize(await self._parcels.receive_all(), "the checkpoint") if told["own"] else None

    async def load_state_dict(self, saved: dict[str, Any], reply: Header) -> None:
        """Restore the state after the first reply, which may stand in for one that was held at the checkpoint."""
        worker = self._worker
        if saved["x"] is not None:
            worker.x.copy_(saved["x"])
        load_algorithm_state(worker.state, saved["algorithm"])
        if worker.compressor:
            worker.compressor.state = saved["compressor"]
        worker.up.buffers.copy_(saved["buffers"])
        worker.computing.flat.write_counters(saved["counters"])
        await worker.computing.load_state_dict(saved["computing"])
        worker.version, worker.factor = saved["version"], saved["factor"]
        kind = reply.kind if worker.algorithm.reply_is_move else Kind.REPLY
        worker.held = replace(reply, kind=kind, flags=Flag.NONE, count=0) if saved["held"] else None
        worker.waits = saved["waits"]
        if self._forgets:
            worker.algorithm.start(worker.x, worker.weights.vector, worker.state)


MASTER = 0
EXCHANGE = 1  # the tag of the channel between a worker and its master


class PendingRequest(NamedTuple):
    """A message that awaits its reply, and when the exchange began."""

    header: Header
    sent: SendRequest
    began: float


class Worker:
    """The loop of one worker of a server algorithm.

    If the algorithm allows it, the backward pass writes the gradient straight into the memory that is sent, and the
    reply arrives in the memory that the model computes with.
    """

    def __init__(self, transport: Transport, job: Job, setup: RankContext) -> None:
        self.transport, self.algorithm = transport, job.server
        shares = setup.common is not None
        self.wires = wires = WireFormat(job.server, setup.layout, len(job.metric_names), shares=shares)
        tree = job.topology.crew
        node = tree.nodes[transport.rank]
        self.channel = transport.channel(transport.peers[node.parent or MASTER], EXCHANGE, wires.answer_bytes)
        answers = self.channel.incoming if setup.common is None else setup.common
        self.weights, self.reply = wires.weights(answers), wires.reply(answers)
        memory = transport.storage if job.server.recalls or job.server.pipelined else self.channel.slot
        slot = setup.slots.get(transport.id)
        self.up = wires.update(memory(wires.update_bytes) if slot is None else slot)
        place = job.place(node.worker, tree.workers, setup.layout, setup.groups)
        self.update_bytes = len(self.up.storage)
        self.update = torch.zeros_like(self.weights.vector) if wires.up else self.up.vector
        self.x = self.weights.vector if self.lies_there(setup) else torch.zeros_like(self.update)
        self.gradient = self.update if self.algorithm.gradient_is_update else torch.zeros_like(self.x)
        feedback, hears = self.algorithm.feedback, self.algorithm.hears_sent
        self.compressor = Compressor(wires.up, feedback, place.stream, tells=hears) if wires.up else None
        self.decoded = wires.down and (wires.down, torch.zeros_like(self.x))
        self.computing = computing(transport, job, setup, self.x, self.gradient, self.up, self.up.sums)
        self.keeping = WorkerState(self, BlobChannel(transport, transport.peers[MASTER])) if setup.keeps else None
        self._restores, self._signals = setup.restores, setup.signals
        self.held: Header | None = None  # a reply that has arrived but is processed later
        self.waits = False
        self.state = self.algorithm.init(self.x, self.update, place)
        self._factor = partial(job.factor, samples=setup.intake.samples)
        self.version, self.factor = 0, 1.0

    def lies_there(self, setup: RankContext) -> bool:
        """Whether replies arrive in the memory of x."""
        return self.algorithm.reply_is_weights and (setup.centre is None or self.algorithm.in_place)

    async def run(self) -> None:
        """Train until the master says stop or, if it is not rank 0, is lost. Raises PeerLost if rank 0 is lost."""
        try:
            reply = await self.begin()
            while reply.kind is not Kind.STOP:
                self.take_in(reply)
                reply = await self.go_on(reply)
            await self.send(Header(Kind.BYE))
        except PeerLost as lost:
            if lost.peer == self.transport.peers[MASTER]:
                raise
            LOG.warning("%s: worker %d has nobody to train for", lost, self.transport.id)
        await self.computing.end()

    async def begin(self) -> Header:
        """Say hello and restore the state from a checkpoint, if there is one; returns the reply to process next."""
        saved = await self.keeping.received() if self.keeping and self._restores else None
        reply = await self.exchange(Header(Kind.HELLO))
        if saved is None or self.keeping is None or reply.kind is Kind.STOP:
            return reply
        if saved["owed"]:
            await self.keeping.load_state_dict(saved, reply)
            return reply
        self.take_in(reply)
        await self.keeping.load_state_dict(saved, reply)
        self.wake(reply)
        return await self.go_on(reply)

    async def go_on(self, reply: Header) -> Header:
        """Do what this reply asks for: an update, or the worker's state for a checkpoint; returns the next reply."""
        if not reply.flags & Flag.SAVE:
            return await self.step()
        waits, empty = not self.computing.prefetch.ranges, reply.nbytes == HEADER_BYTES
        self.waits = waits and not empty and not self.algorithm.lockstep
        told = await self.show(owed=waits and empty and self.algorithm.catches_up)
        self.wake(told)
        return told

    def wake(self, told: Header) -> None:
        """A worker that was out of batches takes version and learning rate from the reply that deals it new ones."""
        if self.waits and told.kind is not Kind.STOP:
            self.version = told.version
            self.scale(self._factor(told.samples))
        self.waits = False

    async def step(self) -> Header:
        """Compute an update and send it; returns the next reply."""
        header = await self.work()
        asks = self.algorithm.pull_first and header.nbytes > HEADER_BYTES
        return await (self.pull_then_push(header) if asks else self.exchange(header))

    async def exchange(self, header: Header) -> Header:
        """Send a message; returns its reply."""
        began = self.transport.trace.now()
        message = PendingRequest(header, self.leave(header), began)
        self.channel.post()
        self.computing.prefetch.prepare()
        return await self.answer(message)

    async def answer(self, message: PendingRequest) -> Header:
        """Wait for the reply to a message, and until the memory that it was sent from may be written again."""
        trace, sent = self.transport.trace, message.sent
        waited = trace.now()
        await self.transport.wait([self.channel])
        trace.add("reply wait", waited)
        if not sent.ready:
            waited = trace.now()
            await self.transport.wait([sent])
            trace.add("send wait", waited)
        reply = self.channel.take()
        trace.add("exchange", message.began, message.header.nbytes, message.header.version, reply.version)
        return reply

    async def send(self, header: Header) -> None:
        """Send a message that gets no reply."""
        sent = self.leave(header)
        if not sent.ready:
            await self.transport.wait([sent])

    def leave(self, header: Header) -> SendRequest:
        self.signed(header).write(self.up.memory)
        return self.channel.send_written(self.up.storage, header.nbytes)

    def signed(self, header: Header) -> Header:
        """The header, with a flag if a signal has told this rank to leave."""
        return replace(header, flags=header.flags | Flag.SIGNALLED) if self._signals.caught else header

    async def pull_then_push(self, header: Header) -> Header:
        """Request the centre weights, process them, and send the update that results; returns the next reply."""
        reply = await self.exchange(Header(Kind.REQUEST, version=self.version))
        if reply.kind is Kind.STOP:
            return reply
        self.take_in(reply)
        update = self.sealed(header)
        if update.nbytes == HEADER_BYTES:
            return await self.exchange(update)
        await self.send(update)
        if reply.flags & Flag.SAVE:
            return await self.show()
        if self.computing.prefetch.ranges:
            return Header(Kind.REPLY)
        return await self.exchange(Header(Kind.IDLE, version=self.version))

    # Checkpoints.

    async def show(self, owed: bool = False) -> Header:
        """Send this worker's state for a checkpoint; returns the reply. owed: weights come with its next batches."""
        assert self.keeping is not None
        began = self.transport.trace.now()
        self.channel.post()
        message = PendingRequest(Header(Kind.STATE), self.leave(Header(Kind.STATE)), began)
        await self.keeping.show(owed)
        return await self.answer(message)

    def take_in(self, reply: Header) -> None:
        if reply.kind not in (Kind.REPLY, Kind.WEIGHTS):
            raise ProtocolError(f"rank {self.transport.id} expected a reply, not {reply.kind.name}")
        if reply.nbytes > HEADER_BYTES:
            self.version = reply.version
            self.scale(self._factor(reply.samples))
            if reply.kind is Kind.WEIGHTS:
                self.algorithm.start(self.x, self.weights.vector, self.state)
            else:
                self.algorithm.receive(self.x, self.vector(), self.state)
            self.take_buffers(reply.kind)
        self.take_range(reply)

    def take_range(self, reply: Header) -> None:
        if reply.count:
            self.computing.add(BatchSpan(reply.epoch, reply.first, reply.count))

    def take_buffers(self, kind: Kind) -> None:
        """Take over the centre's buffers, except from a reply to a worker that has weights or buffers of its own."""
        algorithm = self.algorithm
        if not self.up.has_buffers:
            return
        if kind is Kind.WEIGHTS or not (algorithm.pull_first or algorithm.answers_before or algorithm.in_place):
            body = self.weights if kind is Kind.WEIGHTS else self.reply
            self.up.buffers.copy_(body.buffers)
            self.computing.flat.write_counters(body.counters)

    def vector(self) -> Tensor:
        """The vector of the reply, decoded if it is compressed."""
        if not self.decoded:
            return self.weights.vector
        codec, out = self.decoded
        codec.decode(self.reply.payload, out)
        return out

    def scale(self, factor: float) -> None:
        """Set the schedule's factor of the learning rate; the residual of error feedback keeps its effect."""
        if factor != self.factor:
            if self.compressor and self.algorithm.sends_gradient:
                self.compressor.scale(factor)
            self.algorithm.scale(factor, self.state)
            self.factor = factor

    async def work(self) -> Header:
        """Compute one update from at most `sync_every` batches of one range; returns its header."""
        if not self.computing.prefetch.ranges:  # in lockstep, workers without a batch take part too
            return Header(Kind.UPDATE, version=self.version)
        algorithm, x, state = self.algorithm, self.x, self.state
        done = await self.computing.work(
            algorithm.sync_every,
            lambda samples: algorithm.probe(x, state),
            lambda samples: algorithm.local(x, self.gradient, samples, state),
        )
        header = self.header_of(done)
        return self.sealed(header) if done.samples and not algorithm.pull_first else header

    def header_of(self, done: ComputeResult) -> Header:
        flags = Flag.EXHAUSTED if done.ended else Flag.UNREAD if done.unread else Flag.NONE
        nbytes = self.update_bytes if done.samples else HEADER_BYTES
        samples, covers = done.samples + done.unread, (done.epoch, done.first, done.count)
        return Header(Kind.UPDATE, flags, self.version, samples, nbytes, *covers, done.busy_us)

    def sealed(self, header: Header) -> Header:
        """Put the update into the arena; if it is not finite, the header says so and is sent alone."""
        update = self.made()
        self.computing.flat.gather(self.up.counters)
        if not (finite(update) and finite(self.up.buffers) and self.pack(update)):
            self.algorithm.dropped(self.x, self.state)
            self.computing.restore_buffers()
            return replace(header, flags=header.flags | Flag.NON_FINITE, nbytes=HEADER_BYTES)
        if self.compressor and self.algorithm.hears_sent:
            self.algorithm.sent(self.x, self.compressor.sent, self.state)
        return header

    def made(self) -> Tensor:
        """The algorithm's update."""
        return self.algorithm.send(self.x, self.state)

    def pack(self, update: Tensor) -> bool:
        """Write a finite update to the memory that is sent; returns whether it can be sent."""
        if self.compressor:
            return self.compressor.encode(update, self.up.payload)
        if update.data_ptr() != self.up.vector.data_ptr():
            self.up.vector.copy_(update)
        return True
