"""The channels between the first peer and rank 0: reports go one way, requests and decisions the other."""

from __future__ import annotations

import json
import math
from collections import deque
from typing import NamedTuple

import torch
from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import Channel, CollectiveTransport, SendRequest, Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.roles.context import IdleWait
from nnlo.roles.optimizer_state import OptimizerStateSender
from nnlo.roles.peers.state import RoundState
from nnlo.tensors.flat import HEADER_BYTES, Arena

#: Reports to a rank 0 on the same host are buffered for this many seconds, or until there are so many: each wakes it,
#: and it then takes the core of a worker for which all others wait.
FLUSH_SECONDS = 0.3
MAX_BUFFERED = 64


class Decision(NamedTuple):
    """Rank 0's reply to a full report."""

    keep_training: bool
    send_state: bool
    has_control: bool = False


class StatsReporter:
    """Sends the first worker's reports to rank 0, and receives rank 0's requests and decisions.

    Args:
        transport: The group of rank 0 and the workers.
        arena: The statistics of all workers, the buffers and the weights, with room for a report behind them.
        full_report_bytes: The size of the arena without that room.

    Attributes:
        last_round: The round of the last report.
    """

    def __init__(self, transport: Transport, arena: Arena, full_report_bytes: int) -> None:
        coordinator = transport.peers[tags.MASTER]
        self._transport = transport
        self._arena = arena
        self._full_report_bytes = full_report_bytes
        self._channel = transport.channel(coordinator, tags.REPORTS, HEADER_BYTES)
        self._requests = transport.channel(coordinator, tags.FULL_REPORT_REQUESTS, HEADER_BYTES)
        self._requests.post_recv()
        self._stats = arena.storage[: Arena.sums_end(arena.sums.numel())]
        # Recovery from a lost worker would need the buffered reports, so there are none unless that ends the job.
        is_near = transport.shares_process or (transport.prefers_shared_store and transport.has_shared_memory)
        capacity = MAX_BUFFERED if is_near and not transport.is_fault_tolerant else 1
        slots = transport.alloc(capacity * len(self._stats)).view(capacity, len(self._stats))
        self._free_slots: deque[tuple[Tensor, SendRequest | None]] = deque((slot, None) for slot in slots)
        self._buffered: list[tuple[Header, Tensor]] = []
        self._flushed_at = -math.inf
        self.last_round = 0

    def poll_full_report_request(self) -> bool:
        """Whether rank 0 has asked for a full report after this round."""
        if not self._requests.ready:
            return False
        self._requests.recv_header()
        self._requests.post_recv()
        return True

    async def report(self, progress: RoundState) -> None:
        """Queue all workers' statistics of the last round; send the queue if it is full or `FLUSH_SECONDS` old."""
        slot, last_send = self._free_slots[0]
        if last_send and not last_send.ready:
            await self._transport.wait([last_send])
        self._free_slots.popleft()
        slot.copy_(self._stats)
        self.last_round = progress.rounds
        self._buffered.append((Header(Kind.REPORT, progress.flags, progress.version, nbytes=len(slot)), slot))
        if not self._free_slots or self._transport.clock() >= self._flushed_at + FLUSH_SECONDS:
            self._flush()

    async def send_full_report(self, progress: RoundState, finished: bool) -> None:
        """Send the last round's statistics with the algorithm's report and, unless they are common, the weights."""
        self._flush()
        self._channel.post_recv()
        text = torch.frombuffer(bytearray(json.dumps(progress.report).encode()), dtype=torch.uint8)
        nbytes = self._full_report_bytes + len(text)
        self._arena.storage[self._full_report_bytes : nbytes].copy_(text)
        flags = progress.flags | (Flag.FINISHED if finished else Flag.NONE)
        header = Header(Kind.FULL_REPORT, flags, progress.version, nbytes=nbytes)
        send = self._start_send(header, self._arena.storage)
        if not send.ready:
            await self._transport.wait([send])

    async def receive_decision(self, wait: IdleWait, optimizer_state: OptimizerStateSender) -> Decision:
        """Wait for rank 0's decision, and send the optimizer's state if rank 0 requests it first."""
        await wait(self._transport, [self._channel])
        while (reply := self._channel.recv_header()).kind is Kind.REQUEST:
            self._channel.post_recv()
            await optimizer_state.answer()
            await wait(self._transport, [self._channel])
        return Decision(reply.kind is not Kind.STOP, bool(reply.flags & Flag.SAVE), bool(reply.flags & Flag.CONTROL))

    def _flush(self) -> None:
        buffered = self._buffered
        self._buffered = []
        for header, slot in buffered:
            self._free_slots.append((slot, self._start_send(header, slot)))
        self._flushed_at = self._transport.clock()

    def _start_send(self, header: Header, memory: Tensor) -> SendRequest:
        if self._channel.ready:  # no message is due, so rank 0 is lost: this raises PeerLost
            self._channel.recv_header()
        return self._channel.send(header, memory)


async def broadcast_decision(workers: CollectiveTransport, decision: Decision | None, wait: IdleWait) -> Decision:
    """Pass rank 0's decision from the first worker to the others, which give None."""
    packed = sum(bit << place for place, bit in enumerate(decision or ()))
    bits = torch.tensor([packed], dtype=torch.uint8, device="cpu")
    await wait(workers, [workers.broadcast(bits, 0)])
    return Decision(keep_training=bool(bits & 1), send_state=bool(bits & 2), has_control=bool(bits & 4))


class FullReportRequester:
    """Lets rank 0 ask the first worker for a full report after the next round, to save a checkpoint or to stop."""

    def __init__(self, transport: Transport, first_worker: int) -> None:
        self._transport = transport
        self._channel: Channel = transport.channel(first_worker, tags.FULL_REPORT_REQUESTS, HEADER_BYTES)
        self._requested = False

    def redirect(self, first_worker: int) -> None:
        """Send further requests to `first_worker`, which may be new after a loss."""
        self._requested = False
        if self._channel.peer != first_worker:
            self._channel = self._transport.channel(first_worker, tags.FULL_REPORT_REQUESTS, HEADER_BYTES)

    def request(self) -> None:
        """Send a request, unless one is still open."""
        if not self._requested:
            self._channel.send_header(Header(Kind.FULL_REPORT_REQUEST))
            self._requested = True

    def on_full_report(self) -> None:
        self._requested = False
