"""Ranks that run one training after another: an error on one of them ends only the current one, on all ranks.

A rank that fails sends an alarm to the others, which check for alarms from time to time while they wait. All ranks then
leave their roles and synchronise; messages still in flight are received and discarded. After that, the next training
can start.
"""

from __future__ import annotations

import json
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NoReturn, TypeVar

from nnlo.comm.agreement import all_gather_object, try_call
from nnlo.comm.backoff import Backoff
from nnlo.comm.base import Main, run_coroutine
from nnlo.comm.liveness import LivenessMonitor
from nnlo.comm.mpi.blocking import all_gather_variable
from nnlo.comm.mpi.lifecycle import MPI, has_ulfm
from nnlo.comm.mpi.progress import ProgressEngine
from nnlo.comm.mpi.recovery import FATAL, complete_collectives, count_collectives, drain, list_sends
from nnlo.comm.mpi.transport import MpiTransport
from nnlo.comm.mpi.world import HostingWorld, MpiFailures, MpiWorld
from nnlo.errors import LauncherLost, NnloError, PeerLost, TrialAborted, TrialFailed, describe_with_location
from nnlo.logs import log_fatal_error

T = TypeVar("T")
R = TypeVar("R")

#: Run numbers start again after this many: they serve as MPI tags, of which there are at least as many.
MAX_RUN_NUMBER = 30_000


class TrialWorld(MpiWorld):
    """The ranks of `comm`, on which `run` can be called many times.

    The only point-to-point messages on `_control` are alarms; their tag is the number of the run that has failed.
    `has_lost_ranks`: whether ranks have died that the others survived; these must then create a new world.
    """

    outlives_errors = True

    def __init__(self, comm: MPI.Intracomm) -> None:
        super().__init__(comm)
        self._control = comm.Dup()
        self._number = 0
        setup_comm = comm.Dup()
        failures = MpiFailures(setup_comm) if has_ulfm() else None
        engine = ProgressEngine(None, setup_comm, failures, rank_in_job=self.rank_in_job)
        self._setup_transport = MpiTransport(setup_comm, tuple(range(comm.size)), False, engine)
        self.has_lost_ranks = False

    def free(self) -> None:
        """Free this world's own communicators after its last run, since a process can have only about 2,000."""
        if self._setup_transport.engine.liveness.failures:  # a rank may have died, as in `MpiTransport.close`
            return
        self._control.Free()
        self._setup_transport.comm.Free()

    def run(self, main: Main[T]) -> T | None:
        """Like `MpiWorld.run`, but raises TrialFailed on every rank if one raises an error that is not `agreed`.

        Raises PeerLost if this rank cannot continue without one that has died.
        """
        transport = self.open()
        result = None
        error = None
        self._number = self._number % MAX_RUN_NUMBER + 1
        transport.engine.liveness.alarm = partial(self._raise_if_alarmed, transport.engine.liveness)
        try:
            result = run_coroutine(self._run_rank(main, transport))
        except FATAL as fault:
            if transport.engine.liveness.failures and isinstance(fault, PeerLost):
                transport.engine.close()
                raise
            self.abort(fault)
        except (Exception, SystemExit) as caught:
            error = caught
        transport.engine.liveness.alarm = lambda: None
        failed = self._synchronise(transport, error)
        self.has_lost_ranks |= bool(transport.engine.liveness.lost)
        if failed:
            self._discard_alarms(transport.engine.liveness)
            transport.discard()
            transport.engine.close()
            raise TrialFailed(failed) from error
        self.close(transport)
        if error is not None:
            raise error
        return result if self.comm.rank == 0 else None

    def run_on_all(self, work: Callable[[], R], undo: Callable[[R], None]) -> R:
        """Run `work` on every rank and return this rank's result. Raises TrialFailed on all ranks if it fails on one.

        The same if one has died; PeerLost if that is the first. Then `undo` is called with this rank's result.
        """
        results, error = try_call(work)
        text = None
        if isinstance(error, NnloError):
            text = str(error)
        elif error is not None:
            text = f"rank {MPI.COMM_WORLD.rank} failed: {describe_with_location(error)}"
        try:
            self._raise_if_any_failed(text)
        except NnloError as fault:
            for result in results:
                undo(result)
            raise fault from error
        return results[0]

    def _raise_if_any_failed(self, failure: str | None) -> None:
        """Raise TrialFailed on all ranks if one of them reports a failure or has died."""
        try:
            reports = run_coroutine(all_gather_object(self._setup_transport, failure))
        except LauncherLost as fault:
            self.abort(fault)
        if len(reports) < self.comm.size:
            self.has_lost_ranks = True
            reports.append("a rank has died")
        if failed := list(dict.fromkeys(filter(None, reports))):
            raise TrialFailed("; ".join(failed))

    def _has_alarm(self, liveness: LivenessMonitor) -> bool:
        """Whether another rank has sent an alarm. Probes one by one: MPI refuses ANY_SOURCE once a rank has died."""
        with suppress(*liveness.errors):
            return any(self._control.Iprobe(rank, self._number) for rank in self._others(liveness))
        return False

    def _others(self, liveness: LivenessMonitor) -> list[int]:
        lost = {peer - self._first_peer for peer in liveness.lost}
        return [rank for rank in range(self.comm.size) if rank != self.comm.rank and rank not in lost]

    def _raise_if_alarmed(self, liveness: LivenessMonitor) -> None:
        if self._has_alarm(liveness):
            raise TrialAborted

    def _synchronise(self, transport: MpiTransport, error: BaseException | None) -> str | None:
        """Wait until all ranks have left the run; returns the messages of those that failed, or None if none has."""
        failed = error is not None and not isinstance(error, TrialAborted) and not getattr(error, "agreed", False)
        text = None
        if error is not None and failed:
            if transport.engine.liveness.failures and transport.engine.uses_mpi:
                self.abort(error)
            log_fatal_error("".join(traceback.format_exception(error)).rstrip())
            self._send_alarm(transport)
            text = f"rank {MPI.COMM_WORLD.rank} failed: {describe_with_location(error)}"
        status = json.dumps([text, count_collectives(transport)]).encode()
        if transport.engine.liveness.failures:  # among the remaining ranks; raises PeerLost if the first is lost
            reports = run_coroutine(transport.all_gather_bytes(status))
        else:
            reports = all_gather_variable(self._control, status, lambda: self._drain(transport, failed))
        texts, counts = zip(*map(json.loads, reports), strict=True)
        if any(texts) and not transport.engine.liveness.failures:
            complete_collectives(transport, self._control, counts)
        return "; ".join(filter(None, texts)) or None

    def _send_alarm(self, transport: MpiTransport) -> None:
        """Send an alarm to the other ranks, and wait until it and all earlier messages have been sent."""
        others = self._others(transport.engine.liveness)
        alarms = [self._control.Isend([b"", MPI.BYTE], rank, self._number) for rank in others]
        sends = list_sends(transport)
        backoff = Backoff(spin=False)
        while not all(request.Test() for request in [*alarms, *sends]):
            backoff.pause()
            self._drain(transport, True)

    def _discard_alarms(self, liveness: LivenessMonitor) -> None:
        """Receive and discard alarms that have not been received yet."""
        for rank in self._others(liveness):
            with suppress(*liveness.errors):
                while self._control.Iprobe(rank, self._number):
                    self._control.Recv([bytearray(1), 0, MPI.BYTE], rank, self._number)

    def _drain(self, transport: MpiTransport, failed: bool) -> None:
        """If a rank has failed, receive and discard pending messages, so that their senders can continue.

        Not if ranks can survive the loss of others: then `_synchronise` sends its messages on these communicators.
        """
        if transport.engine.host is not None:
            transport.engine.host.wait(0)
        if transport.engine.liveness.failures or not (failed or self._has_alarm(transport.engine.liveness)):
            return
        drain(transport)


class HostingTrialWorld(TrialWorld, HostingWorld):
    """Such a world whose ranks are all workers."""

    def _fail(self, error: BaseException) -> NoReturn:
        """Raise the error in the first worker, which ends the trial."""
        raise error
