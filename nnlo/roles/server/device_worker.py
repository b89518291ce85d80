"""The worker of a run in one process on a device, where the centre weights and their optimizer are too.

No vector crosses to the host. The host only needs each update's sums, and whether it was finite. If the optimizer can
skip a step by a flag on the device, the host reads these for many updates at once. The journal then lags behind the
centre weights, but it is up to date whenever the master acts on them.
"""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from nnlo.algos import UpdateInfo
from nnlo.comm.base import Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.roles.compute.late_results import ResultTable
from nnlo.roles.context import RankContext
from nnlo.roles.control import Control
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.server.shm_worker import AsyncSharedMemoryWorker
from nnlo.roles.server.worker import PendingRequest
from nnlo.roles.shared_store import SAMPLES, DeviceStoreMemory
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.tensors.ops import flag_finite
from nnlo.training.plan.job_plan import JobPlan

#: The journal lags by at most so many seconds and updates, for the sake of progress lines and timed checkpoints.
MOST_LAG_SECONDS = 1.0
MOST_LAG_UPDATES = 64


class DeviceStoreWorker(AsyncSharedMemoryWorker):
    """The only worker of a `DeviceStoreMemory`; it takes its steps with the master's own optimizer."""

    _shared: DeviceStoreMemory

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        super().__init__(transport, job, context)
        has_step_schedule = job.rounds is not None and self._lr_varies  # which a step that is left out would shift
        self._lags = self._algorithm.steps_by_optimizer and not (has_step_schedule or context.layout.mutated)
        self._unjournaled: list[Header] = []
        self._results = ResultTable(self._sums, MOST_LAG_UPDATES, self._staging)
        self._flag = self._is_finite
        self._deadline = 0.0

    def _sections_to_download(self) -> list[tuple[Tensor, Tensor]]:
        return []

    def _step_store(self, updates: list[ReceivedUpdate]) -> None:
        self._algorithm.scale(self._store.lr_factor, self._store.state)  # the master sets those of earlier steps
        super()._step_store(updates)

    def _adopt_control(self, control: Control) -> None:
        self._store.state = self._shared.master_state  # which exists once the master has replied
        super()._adopt_control(control)

    def _apply_reply(self, reply: Header) -> None:
        self._store.state = self._shared.master_state
        super()._apply_reply(reply)

    def _finalize_update(self, header: Header) -> Header:
        if not self._lags:
            return super()._finalize_update(header)
        arena = self._send_arena
        update = self._make_update()
        self._encode_update(update)
        self._flag = flag_finite(update, arena.buffers)
        if arena.has_buffers:
            self._engine.flat.gather(arena.counters)
            torch.where(self._flag, arena.buffers, self._centre.buffers, out=arena.buffers)
            torch.where(self._flag, arena.counters, self._centre.counters, out=arena.counters)
        return header

    def _apply_locked(self, header: Header) -> None:
        if not (self._lags and header.has_payload):
            self._write_journal()
            super()._apply_locked(header)
            return
        if not self._unjournaled:
            self._deadline = self.transport.clock() + MOST_LAG_SECONDS
        info = UpdateInfo(self.transport.id, header.version, 0, header.samples)
        with self._store.state["optimizer"].only_if(self._flag):
            self._exchange_with_store(ReceivedUpdate(info, header, self._send_arena, [1.0] * len(self._sums)))
        self._results.add(self._flag)
        self._unjournaled.append(header)
        is_due = header.flags or len(self._unjournaled) == MOST_LAG_UPDATES or self.transport.clock() > self._deadline
        if is_due or self._shared.may_close_with(self._unjournaled):
            self._write_journal()
        self._adopt_shared_version()

    def _lr_samples(self) -> int:
        samples = self._shared.read_field(SAMPLES) + sum(header.samples for header in self._unjournaled)
        return self._job.schedule_clock(samples, self._shared.version, self._epoch_samples)

    def _write_journal(self) -> None:
        """Download the sums and finiteness of the updates since the last call, and append them to the journal."""
        if not self._unjournaled:
            return
        rows, seconds = self._engine.wait_for_device(self._results.take)
        share_us = round(1e6 * seconds / len(rows))
        for header, (is_finite, *sums) in zip(self._unjournaled, rows.tolist(), strict=True):
            header = replace(header, version=self._shared.version, busy_us=header.busy_us + share_us)
            if not is_finite:
                header = replace(header, flags=header.flags | Flag.NON_FINITE, nbytes=HEADER_BYTES)
            self._shared.append_journal(self.transport.id, header, sums, ends_step=bool(is_finite))
        self._unjournaled.clear()
        self._version = self._shared.version

    def _send_request(self, kind: Kind) -> PendingRequest:
        self._write_journal()
        return super()._send_request(kind)

    async def _await_request(self, kind: Kind) -> Header:
        if not self._channel.ready:
            self._write_journal()
        reply = await super()._await_request(kind)
        if reply.kind is Kind.STOP or reply.flags & Flag.SAVE:
            self._write_journal()
        return reply
