"""The channels between the first peer and rank 0: reports go one way, requests and decisions the other."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

import torch

from nnlo.comm import tags
from nnlo.comm.base import CollectiveTransport, SendRequest, Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.roles.compute.reducers import wait_for
from nnlo.roles.context import IdleWait
from nnlo.roles.optimizer_state import OptimizerStateSender
from nnlo.roles.peers.state import FullReport
from nnlo.roles.peers.window import Round, write_rounds
from nnlo.tensors.flat import HEADER_BYTES, Arena


class Decision(NamedTuple):
    """Rank 0's reply to a report for which the workers wait."""

    keep_training: bool
    send_state: bool
    has_control: bool


class StatsReporter:
    """Sends the first worker's reports to rank 0, and receives rank 0's requests and decisions."""

    def __init__(self, transport: Transport, full_report: FullReport) -> None:
        coordinator = transport.peers[tags.MASTER]
        self._transport = transport
        self._full_report = full_report
        self._channel = transport.channel(coordinator, tags.REPORTS, HEADER_BYTES)
        self._requests = transport.channel(coordinator, tags.FULL_REPORT_REQUESTS, HEADER_BYTES)
        self._requests.post_recv()
        self._last_send: SendRequest | None = None
        self.last_round = 0

    def poll_full_report_request(self) -> bool:
        """Whether rank 0 has asked for a full report after this round."""
        if not self._requests.ready:
            return False
        self._requests.recv_header()
        self._requests.post_recv()
        return True

    async def report(self, window: list[Round], last_round: int) -> None:
        """Send the rounds of a window, of which the last has that number, and go on without a reply."""
        await self._send_rounds(Kind.REPORT, window)
        self.last_round = last_round
        if self._transport.shares_process:  # rank 0 runs only while this worker waits
            assert self._last_send is not None
            await self._transport.wait([self._last_send])

    async def send_step_report(self, window: list[Round]) -> None:
        """Send the rounds of a window without the weights. Call `receive_decision` next."""
        await self._send_rounds(Kind.STEP_REPORT, window)
        self._channel.post_recv()

    async def send_full_report(self, window: list[Round], summary: dict[str, Any], flags: int) -> None:
        """Send the rounds of a window with the model and the algorithm's `summary`. Call `receive_decision` next."""
        await self._write_rounds(window)
        self._channel.post_recv()
        text = torch.frombuffer(bytearray(json.dumps(summary).encode()), dtype=torch.uint8)
        nbytes = self._full_report.text_start + len(text)
        self._full_report.arena.storage[self._full_report.text_start : nbytes].copy_(text)
        send = self._start_send(Header(Kind.FULL_REPORT, flags, nbytes=nbytes, count=len(window)))
        await wait_for(self._transport, send)

    async def receive_decision(self, wait: IdleWait, optimizer_state: OptimizerStateSender) -> Decision | None:
        """Wait for rank 0's decision; None if rank 0 first needs a full report. Send the optimizer's state if asked."""
        await wait(self._transport, [self._channel])
        while (reply := self._channel.recv_header()).kind is Kind.REQUEST:
            self._channel.post_recv()
            await optimizer_state.answer()
            await wait(self._transport, [self._channel])
        if reply.kind is Kind.FULL_REPORT_REQUEST:
            return None
        return Decision(reply.kind is not Kind.STOP, bool(reply.flags & Flag.SAVE), bool(reply.flags & Flag.CONTROL))

    async def _write_rounds(self, window: list[Round]) -> int:
        if self._last_send:
            await wait_for(self._transport, self._last_send)
        return write_rounds(window, self._full_report.arena.sums)

    async def _send_rounds(self, kind: Kind, window: list[Round]) -> None:
        nbytes = Arena.sums_end(await self._write_rounds(window))
        self._last_send = self._start_send(Header(kind, nbytes=nbytes, count=len(window)))

    def _start_send(self, header: Header) -> SendRequest:
        if self._channel.ready:  # no message is due, so rank 0 is lost: this raises PeerLost
            self._channel.recv_header()
        return self._channel.send(header, self._full_report.arena.storage)


async def broadcast_decision(workers: CollectiveTransport, decision: Decision | None, wait: IdleWait) -> Decision:
    """Pass rank 0's decision from the first worker to the others, which give None."""
    packed = sum(bit << place for place, bit in enumerate(decision or ()))
    bits = torch.tensor([packed], dtype=torch.uint8, device="cpu")
    await wait(workers, [workers.broadcast(bits, 0)])
    return Decision(keep_training=bool(bits & 1), send_state=bool(bits & 2), has_control=bool(bits & 4))
