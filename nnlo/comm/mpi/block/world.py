"""The world of a training within a trial's function. An error ends the trial, and not the job."""

from __future__ import annotations

import inspect
from collections.abc import Generator
from contextlib import suppress
from typing import Any, NoReturn, TypeVar

from nnlo.comm.base import Main
from nnlo.comm.mpi.block.call import BlockCall, BlockComm
from nnlo.comm.mpi.blocking import all_gather_variable
from nnlo.comm.mpi.lifecycle import MPI
from nnlo.comm.mpi.recovery import FATAL
from nnlo.comm.mpi.transport import MpiTransport
from nnlo.comm.mpi.world import HostingWorld, MpiWorld, follow_pauses
from nnlo.errors import TrialAborted

T = TypeVar("T")

#: Seconds between two looks for an alarm, by which a pruned trial ends too.
_ALARM_INTERVAL = 0.05


class _GatedTransport(MpiTransport):
    """A transport whose blocking collectives stand behind a gate."""

    def __init__(self, call: BlockCall, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._call = call
        self.gate = call.open_gate(self.comm)

    def _make_group(self, comm: MPI.Intracomm, peers: tuple[int, ...], name: tuple[object, ...]) -> MpiTransport:
        return _GatedTransport(self._call, comm, peers, self.spin, self.engine, name)

    async def all_gather_bytes(self, data: bytes) -> list[bytes]:
        self._call.pass_gate(self.gate, self.check_liveness)
        return all_gather_variable(self.gate.comm, data, self.progress)

    def close(self) -> None:
        super().close()
        self._call.free_gate(self.gate)


class BlockWorld(MpiWorld):
    """The ranks of `comm`. After an error that is not `agreed`, the transport stays open until the call is closed."""

    outlives_errors = True

    def __init__(self, comm: BlockComm, spin: bool = False, transport: str = "auto") -> None:
        super().__init__(MPI.Intracomm(comm), spin, transport)
        self._call = comm.call
        self._gate = comm.gate

    def open(self) -> MpiTransport:
        self._call.pass_gate(self._gate, self._make_start_check())
        plain = super().open()
        transport = _GatedTransport(self._call, plain.comm, plain.peers, plain.spin, plain.engine)
        transport.engine.liveness.alarm = self._call.check
        transport.engine.liveness.interval = _ALARM_INTERVAL
        self._call.transports[transport] = transport.gate
        return transport

    def start(self, main: Main[T]) -> Generator[None, Any, T | None]:
        transport = self.open()
        role = self._run_rank(main, transport)
        try:
            result = yield from follow_pauses(role)
        except BaseException as error:
            is_from_script = inspect.getcoroutinestate(role) != inspect.CORO_CLOSED
            if getattr(error, "agreed", False) and not is_from_script:
                self.close(transport)
                raise
            self._call.fail(error)
            with suppress(TrialAborted):
                role.close()
            self.abort(error)
        self.close(transport)
        return result if self.comm.rank == 0 else None

    def close(self, transport: MpiTransport) -> None:
        self._call.pass_gate(self._call.transports[transport])
        del self._call.transports[transport]
        transport.engine.liveness.alarm = lambda: None
        super().close(transport)

    def abandon(self, reason: str) -> None:
        """Do nothing: the trial is over, so no rank waits."""

    def abort(self, error: BaseException) -> NoReturn:
        """End the trial, and raise the error."""
        if isinstance(error, FATAL):
            super().abort(error)
        self._call.fail(error)
        raise error


class HostingBlockWorld(BlockWorld, HostingWorld):
    """Such a world whose ranks are all workers."""
