"""A worker of a parameter server: it computes updates from its batches, pushes them, and pulls weights."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import Channel, SendRequest, Transport
from nnlo.comm.messages import DIGEST_MASK, Flag, Header, Kind
from nnlo.comm.trace import Mark
from nnlo.compress import Compressor
from nnlo.data.scheduler import BatchSpan
from nnlo.errors import PeerLost, ProtocolError
from nnlo.logs import EACH_TIME, LOG
from nnlo.roles.attributes import AttributeFollower
from nnlo.roles.compute.gradient_download import GradientDownload
from nnlo.roles.compute.team_engine import choose_engine
from nnlo.roles.context import RankContext
from nnlo.roles.control import Control, ControlReceiver
from nnlo.roles.packed_state import pack_state
from nnlo.roles.server.early_parts import EarlyParts
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.shards.channel import ShardedChannel
from nnlo.storage.blob_channel import BlobChannel
from nnlo.storage.serialize import algorithm_state_dict, load_algorithm_state, split_replicated
from nnlo.tensors.flat import HEADER_BYTES, Arena, is_all_finite
from nnlo.tensors.ops import flag_finite
from nnlo.tensors.staging import Staging
from nnlo.training.kind import Groups
from nnlo.training.plan.job_plan import JobPlan


class PendingRequest(NamedTuple):
    """A message that awaits its reply, and when the exchange began."""

    header: Header
    send: SendRequest
    began: Mark


class Worker:
    """The training loop of a worker that exchanges messages with its master.

    If the plan allows it, the backward pass writes the gradient straight into the memory that is sent, and the reply
    arrives in the memory that the model computes with. On a device, these two are mirrors of the messages: the update
    is downloaded before it is sent, and a reply is uploaded when it arrives.

    Attributes:
        x: The worker's weights, shape (n,).
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        plan = context.plan
        self.transport = transport
        self._context = context
        self._job = job
        self._plan = plan
        self._algorithm = job.server
        self._signals = context.signals
        #: The seconds that this worker has waited for replies.
        self.reply_wait = 0.0
        self._idle_wait = partial(context.idle_wait, transport)
        self._epoch_samples = context.train_data.samples
        self._root = transport.peers[tags.MASTER]

        tree = job.topology.exchange_group
        node = tree.nodes[transport.rank]
        self._channel: Channel
        if context.slices:
            self._channel = sharded = ShardedChannel(transport, job, context)
            self._wire = wire = sharded.wire
        else:
            self._wire = wire = WireFormat.for_worker(job, plan, context.layout)
            parent = transport.peers[node.parent or tags.MASTER]  # the master or an aggregator
            self._channel = transport.channel(parent, tags.EXCHANGE, wire.longest_reply_bytes)
        self._staging = staging = Staging(context.device)
        incoming = context.shared.weights if context.shared else self._channel.incoming
        mirror = staging.mirror(incoming)
        self._centre = wire.weights_arena(mirror)
        self._reply_arena = wire.reply_arena(mirror)
        self._incoming = None
        if mirror is not incoming:
            self._incoming = (wire.weights_arena(incoming), wire.reply_arena(incoming))
        if context.barrier:
            outgoing = context.barrier.slots[transport.id]
        elif plan.keeps_update or plan.is_pipelined:
            outgoing = transport.alloc(wire.update_bytes)
        else:
            outgoing = self._channel.send_buffer(wire.update_bytes)
        self._message = wire.update_arena(outgoing)
        self._send_arena = arena = self._message if mirror.is_cpu else wire.update_arena(staging.mirror(outgoing))
        self._sums = staging.mirror(self._message.sums)
        self._is_finite = torch.ones((), dtype=torch.bool, device="cpu")
        self._update_bytes = len(outgoing)

        self._update = torch.zeros_like(self._centre.vector) if wire.update_codec else arena.vector
        if self._reply_aliases_weights(context):
            self.x = self._centre.vector
        else:
            self.x = torch.zeros_like(self._update)
        self._gradient = self._update if plan.gradient_is_update else torch.zeros_like(self.x)
        self._decoded_reply = torch.zeros_like(self.x) if wire.reply_codec else self._centre.vector
        self._init = job.init_context(node.worker, tree.workers, context.layout, context.optimized)
        self._compressor = None
        if codec := wire.update_codec:
            self._compressor = Compressor(
                codec, plan.error_feedback, self._init.stream, plan.reports_decoded, context.device
            )
        make_engine = choose_engine(job, context)
        self._engine = make_engine(transport, job, context, self.x, self._gradient, arena, self._sums)
        self._download = None
        if self._can_download_early(context):
            arena.counters = arena.counters.data  # else torch counts a write to them as a change of the gradient
            self._download = GradientDownload(self._engine.batch_gradient.gradients, self._message.vector, staging)
            self._engine.before_discard = self._download.cancel
        self._early = None
        if self._channel.sends_ahead and (mirror.is_cpu or (self._download and staging.has_streams)):
            gradients = self._engine.batch_gradient.gradients
            self._early = EarlyParts(gradients, self._message, self._channel, transport.background, self._download)
        self._engine.missing.is_complete = context.team is None  # no other rank's gradients reach a worker's optimizer
        self._blobs = BlobChannel(transport, self._root) if context.sends_states else None
        self._state = self._algorithm.init(self.x, self._update, self._init)

        self._version = 0  # that of the centre weights that this worker has seen last
        self._schedule_factor = 1.0
        self._lr_factor = 1.0
        self._control = Control()
        self._attributes = AttributeFollower(job, context)
        self._control_receiver = ControlReceiver(transport)
        self._held_reply: Header | None = None  # one that a pipelined worker processes only after a checkpoint
        self._needs_version = False
        if not plan.replies_merged:  # else it repeats the master's steps exactly
            self._engine.pass_settings_to(self._follow_loop)

    def _reply_aliases_weights(self, context: RankContext) -> bool:
        """Whether the model computes with the memory in which the centre weights appear."""
        return self._plan.reply_into_weights

    def _can_download_early(self, context: RankContext) -> bool:
        """Whether the update is a gradient on a device, just as the backward pass leaves it."""
        plan = self._plan
        if self._incoming is None or not (plan.gradient_is_update and plan.sends_gradient) or plan.pulls_first:
            return False
        return not (self._compressor or context.team or self._job.kind.is_loop or self._job.amp is torch.float16)

    async def run(self) -> None:
        """Train until the master says stop, or this worker's aggregator is lost.

        Raises:
            PeerLost: If rank 0 is lost.
        """
        try:
            reply = await self._register()
            while reply.kind is not Kind.STOP:
                self._apply_reply(reply)
                if reply.flags & Flag.SAVE:
                    reply = await self._pause(reply)
                else:
                    reply = await self._train_step()
            await self._send(Header(Kind.BYE))
            await self._channel.complete_farewell()
        except PeerLost as lost:
            if lost.peer == self._root:
                raise
            error = lost.renumber(self.transport.rank_in_job)
            rank = self.transport.rank_in_job(self.transport.id)
            LOG.warning("%s: worker %d stops, since it cannot reach the master", error, rank, extra=EACH_TIME)
        if self._early:
            self._early.close()
        await self._engine.close()

    async def _train_step(self) -> Header:
        """Compute an update and send it; returns the next reply."""
        header = await self._compute_update()
        if not (self._plan.pulls_first and header.has_payload):
            return await self._exchange(header)
        # Request the centre weights, and send the update that results from them.
        request = Header(Kind.REQUEST, version=self._version, samples=header.samples, count=header.count)
        reply = await self._exchange(request)
        if reply.kind is Kind.STOP:
            return reply
        self._apply_reply(reply)
        header = self._finalize_update(header)
        if not header.has_payload:
            return await self._exchange(header)
        await self._send(header)
        if reply.flags & Flag.SAVE:
            return await self._send_checkpoint_state()
        must_wait = self._control.is_stepwise or reply.flags & Flag.WAIT  # the step may change the next batch's rate
        if self._engine.has_batches and not must_wait:
            return Header(Kind.REPLY)
        return await self._exchange(Header(Kind.IDLE, version=self._version))

    # Updates.

    async def _compute_update(self) -> Header:
        """Compute an update from at most `sync_every` batches of one span; returns its header.

        If the update depends on weights that have to be pulled first, the caller finalizes it.
        """
        if not self._engine.has_batches:  # in lockstep, workers without a batch take part too
            return Header(Kind.UPDATE, version=self._version)
        result = await self._engine.compute(self._plan.sync_every, self._before_batch, self._after_batch)
        if self._engine.norms and result.samples:
            self._engine.norms.take(self._send_arena.effect)
        if result.samples and result.unread and self._plan.weight_index is None:  # the master divides by both
            self._sums.mul_(1 + result.unread / result.samples)
        flags = Flag.NONE
        order_digest = 0
        if result.exhausted:
            flags = Flag.EXHAUSTED
            order_digest = (self._context.train_data.digest_order(result.epoch) or 0) & DIGEST_MASK
        elif result.unread and not result.samples:
            flags = Flag.UNREAD
        header = Header(
            Kind.UPDATE,
            flags=flags,
            version=self._version,
            samples=result.samples + result.unread,
            nbytes=self._update_bytes if result.samples else HEADER_BYTES,
            epoch=result.epoch,
            first=result.first,
            count=result.count,
            busy_us=round(1e6 * result.busy),
            order_digest=order_digest,
        )
        if result.samples and not self._plan.pulls_first:
            return self._finalize_update(header)
        return header

    def _before_batch(self, samples: int) -> None:
        self._algorithm.probe(self.x, self._state)
        if self._download:
            self._download.begin()
        if self._early:
            self._early.begin()

    def _after_batch(self, samples: int) -> None:
        if self._download:
            self._download.end()
        elif self._early:
            self._engine.batch_gradient.gradients.unmark_written()
        with self.transport.trace.span("optimizer"):
            self._algorithm.local(self.x, self._gradient, samples, self._state)

    def _finalize_update(self, header: Header) -> Header:
        """Put the update into the memory that is sent. If it is not finite, the header says so and is sent alone."""
        arena = self._send_arena
        update = self._make_update()
        if arena.has_buffers:
            self._engine.flat.gather(arena.counters)
        if arena is self._message:
            is_finite = is_all_finite(update) and (not arena.has_buffers or is_all_finite(arena.buffers))
            is_finite = is_finite and self._encode_update(update)
        else:
            is_finite, seconds = self._engine.wait_for_device(partial(self._download_update, update))
            header = replace(header, busy_us=header.busy_us + round(1e6 * seconds))
        if not is_finite:
            self._algorithm.dropped(self.x, self._state)
            self._engine.drop_update()
            return replace(header, flags=header.flags | Flag.NON_FINITE, nbytes=HEADER_BYTES)
        if self._compressor and self._plan.reports_decoded:
            self._algorithm.sent(self.x, self._compressor.sent, self._state)
        return header

    def _download_update(self, update: Tensor) -> bool:
        """Encode an update on a device if it is finite; returns whether there is anything to send.

        The update, the sums and that answer reach the host with one blocking call.
        """
        is_finite = flag_finite(update, self._send_arena.buffers)
        if self._compressor:
            is_finite = self._compressor.encode_if(is_finite, update, self._send_arena.payload)
        else:
            self._encode_update(update)
        if self._download:
            self._download.start_rest()
        sums = (self._message.sums, self._sums)
        for host, source in (*self._sections_to_download(), sums, (self._is_finite, is_finite)):
            self._staging.start_download(host, source)
        if self._early:
            self._early.send_during(self._staging.prepare_wait())
        self._staging.finish_downloads()
        return bool(self._is_finite)

    def _sections_to_download(self) -> list[tuple[Tensor, Tensor]]:
        """The sections of the message that are not on their way yet, each with its mirror."""
        arena = self._send_arena
        message = self._message
        if self._download:
            effect = [(message.effect, arena.effect)] if self._engine.norms else []
            return [(message.counters, arena.counters), (message.buffers, arena.buffers), *effect]
        return [(message.body, arena.body)]

    def _make_update(self) -> Tensor:
        return self._algorithm.send(self.x, self._state)

    def _encode_update(self, update: Tensor) -> bool:
        """Write a finite update to the memory that is sent; returns whether it is still finite there."""
        if self._compressor:
            with self.transport.trace.span("encoding"):
                return self._compressor.encode(update, self._send_arena.payload)
        if update.data_ptr() != self._send_arena.vector.data_ptr():
            self._send_arena.vector.copy_(update)
        return True

    # Messages.

    async def _exchange(self, header: Header) -> Header:
        """Send a message; returns its reply."""
        with self.transport.trace.span("send wait"):
            send = self._start_send(header)
        self._channel.post_recv()
        self._engine.prefetcher.assemble_next()
        return await self._await_reply(PendingRequest(header, send, self.transport.trace.now()))

    async def _send(self, header: Header) -> None:
        """Send a message that gets no reply."""
        await self._channel.complete_send(self._start_send(header), self._idle_wait)

    def _start_send(self, header: Header) -> SendRequest:
        if self._early and not header.has_payload:
            self._channel.withdraw()
        self._with_signal_flag(header).write(self._message.memory)
        return self._channel.isend(self._message.storage, header.nbytes)

    def _with_signal_flag(self, header: Header) -> Header:
        """The header, flagged if this rank has caught a signal that preempts the job."""
        if self._signals.caught:
            return replace(header, flags=header.flags | Flag.SIGNALLED)
        return header

    async def _await_reply(self, request: PendingRequest) -> Header:
        """Wait for the reply to a message, and until the memory that it was sent from may be written again."""
        trace = self.transport.trace
        began = trace.now()
        asked = self.transport.clock()
        await self._channel.complete_reply(self._idle_wait)
        if request.header.samples and request.header.kind is Kind.UPDATE:
            self.reply_wait += self.transport.clock() - asked
        trace.add("reply wait", began)
        if not request.send.ready:
            began = trace.now()
            await self.transport.wait([request.send])
            trace.add("send wait", began)
        reply = self._channel.recv_header()
        if self._incoming and reply.has_payload:
            weights, encoded = self._incoming
            if reply.kind is Kind.WEIGHTS:
                self._staging.upload(self._centre.body, weights.body)
            else:
                self._staging.upload(self._reply_arena.body, encoded.body)
        if reply.flags & Flag.CONTROL:
            self._adopt_control(await self._control_receiver.receive())
        trace.add("exchange", request.began, request.header.nbytes, request.header.version, reply.version)
        return reply

    # Replies.

    def _apply_reply(self, reply: Header) -> None:
        """Take over the weights and the batches that a reply brings."""
        if reply.kind not in (Kind.REPLY, Kind.WEIGHTS):
            raise ProtocolError(f"peer {self.transport.id} expected a reply, not {reply.kind.name}")
        if reply.has_payload:
            self._adopt_version(reply.version, reply.samples)
            if reply.kind is Kind.WEIGHTS:
                self._restart_from_centre()
            else:
                if self._wire.reply_codec:
                    with self.transport.trace.span("encoding"):
                        self._wire.reply_codec.decode(self._reply_arena.payload, self._decoded_reply)
                self._receive_weights(self._decoded_reply)
        self._accept_batches(reply)

    def _accept_batches(self, reply: Header) -> None:
        if reply.count:
            self._engine.assign(BatchSpan(reply.epoch, reply.first, reply.count))

    def _receive_weights(self, vector: Tensor) -> None:
        """Pass the vector of a reply to the algorithm, and take over its buffers."""
        self._algorithm.receive(self.x, vector, self._state)
        if not self._plan.keeps_own_buffers:
            self._load_buffers(self._reply_arena)

    def _restart_from_centre(self) -> None:
        self._algorithm.start(self.x, self._centre.vector, self._state)
        self._load_buffers(self._centre)

    def _load_buffers(self, source: Arena) -> None:
        if source.has_buffers:
            self._send_arena.buffers.copy_(source.buffers)
            self._engine.flat.write_counters(source.counters)

    def _adopt_version(self, version: int, lr_samples: int) -> None:
        """Take over the centre's version, and the learning rate at that position of the schedule."""
        self._version = version
        self._set_schedule_factor(self._control.factor_at(self._job, lr_samples, self._epoch_samples))

    def _adopt_control(self, control: Control) -> None:
        self._control = control
        if isinstance(self._channel, ShardedChannel):
            self._channel.frozen = control.frozen
        self._attributes.adopt(control.attributes)
        control.configure(self._state)
        factor = self._schedule_factor if control.schedule_factor is None else control.schedule_factor
        self._set_schedule_factor(factor)

    def _follow_loop(self, groups: Groups) -> None:
        """Take over the settings that a custom loop has given its optimizer."""
        if groups is not self._control.groups:
            self._adopt_control(self._control.with_loop_settings(self._job, groups))

    def _set_schedule_factor(self, schedule_factor: float) -> None:
        self._schedule_factor = schedule_factor
        factor = schedule_factor * self._control.lr_ratio
        if factor != self._lr_factor:
            if self._compressor and self._plan.sends_gradient:
                self._compressor.scale(factor)  # so that the residual of error feedback keeps its effect
            self._algorithm.scale(factor, self._state)
            self._lr_factor = factor

    # Checkpoints.

    async def _register(self) -> Header:
        """Say hello, and restore the state from a checkpoint if there is one; returns the reply to process next."""
        saved = None
        has_delta_base = True
        if self._blobs and self._context.resuming:
            preamble = await self._blobs.receive_tree("the checkpoint")
            load_algorithm_state(self._state, preamble["alike"])
            has_delta_base = preamble["delta"]
            if preamble["own"]:
                saved = await self._blobs.receive_tree("the checkpoint")
            elif preamble["local"] and not self._job.kind.is_loop:  # a script restores its own models
                self._context.local_state.load_state_dict(preamble["local"])
            self._restore_batches([BatchSpan(*span) for span in preamble["ranges"]], saved)
        reply = await self._exchange(Header(Kind.HELLO))
        if saved is None or reply.kind is Kind.STOP:
            return reply
        if not saved["owed"]:  # otherwise, this reply brings the weights that the saved state was still to get
            self._apply_reply(reply)
        await self._load_state_dict(saved, reply)
        if self._plan.replies_delta and not has_delta_base:
            self._algorithm.start(self.x, self._centre.vector, self._state)
        if saved["owed"]:
            return reply
        del saved, preamble  # the next step may last for the whole run
        self._resume(reply)
        if reply.flags & Flag.SAVE:
            return await self._pause(reply)
        return await self._train_step()

    def _restore_batches(self, spans: list[BatchSpan], saved: dict[str, Any] | None) -> None:
        """Take over the batches that this worker had not done when its state was `saved`."""
        for span in spans:
            self._engine.assign(span)

    async def _pause(self, reply: Header) -> Header:
        """Send this worker's state, for which `reply` has asked, and wait; returns the next reply."""
        idle = not self._engine.has_batches
        # An idle worker gets its weights or its version only with its next batches; a restart has to know which.
        self._needs_version = idle and reply.has_payload and not self._plan.is_lockstep
        needs_weights = idle and not reply.has_payload and self._plan.refreshes_idle_workers
        next_reply = await self._send_checkpoint_state(needs_weights)
        self._resume(next_reply)
        return next_reply

    def _resume(self, reply: Header) -> None:
        """Go on after a pause. An idle worker takes version and learning rate from the reply with its new batches."""
        if self._needs_version and reply.kind is not Kind.STOP:
            self._adopt_version(reply.version, reply.samples)
        self._needs_version = False

    async def _send_checkpoint_state(self, needs_weights: bool = False) -> Header:
        """Announce and send this worker's state; returns the reply, which comes once the checkpoint is complete."""
        assert self._blobs is not None
        began = self.transport.trace.now()
        self._channel.post_recv()
        header = Header(Kind.STATE)
        request = PendingRequest(header, self._start_send(header), began)
        with self.transport.trace.span("saving"):
            state = await pack_state(self._job, self._state_dict(needs_weights))
        await self._blobs.send(state)
        return await self._await_reply(request)

    async def _state_dict(self, needs_weights: bool) -> dict[str, Any]:
        """This worker's part of a checkpoint: all that its next update depends on, except what the master sends.

        The keys are part of the file format.
        """
        self._engine.flat.gather(self._send_arena.counters)
        algorithm_state = algorithm_state_dict(self._algorithm, self._state, self._update)
        return {
            "algorithm": split_replicated(algorithm_state, self._algorithm.alike)[0],
            "x": None if self._plan.mirrors_centre else self.x,
            "compressor": self._compressor and self._compressor.state,
            "buffers": self._send_arena.buffers,
            "counters": self._send_arena.counters,
            "computing": await self._engine.state_dict(),
            "version": self._version,
            "factor": self._lr_factor,
            "schedule_factor": self._schedule_factor,
            "held": self._held_reply is not None,
            "owed": needs_weights,
            "waits": self._needs_version,
            **self._context.warnings.recorded(),
        }

    async def _load_state_dict(self, saved: dict[str, Any], reply: Header) -> None:
        """Restore a `_state_dict`. The master's first `reply` stands in for one that was held at the checkpoint."""
        if saved["x"] is not None:
            self.x.copy_(saved["x"])
            self._engine.complete_own_weights()
        load_algorithm_state(self._state, saved["algorithm"])
        if self._compressor:
            self._compressor.state = saved["compressor"]
        self._send_arena.buffers.copy_(saved["buffers"])
        self._engine.flat.write_counters(saved["counters"].to(self.x.device))
        await self._engine.load_state_dict(saved["computing"])
        self._version = saved["version"]
        self._lr_factor = saved["factor"]
        self._schedule_factor = saved.get("schedule_factor", saved["factor"])
        self._adopt_control(self._control)
        self._needs_version = saved["waits"]
        if saved["held"]:
            kind = reply.kind if self._plan.replies_delta else Kind.REPLY
            self._held_reply = replace(reply, kind=kind, flags=Flag.NONE, count=0)
