"""The ranks of an MPI communicator: each runs its role, and an error on one of them ends the job."""

from __future__ import annotations

import math
import os
import sys
import time
import traceback
from collections.abc import Callable, Coroutine, Generator
from contextlib import ExitStack
from functools import cached_property
from typing import Any, NoReturn, TypeVar

from nnlo.comm import excepthook
from nnlo.comm.backoff import reduce_timer_slack
from nnlo.comm.base import Condition, Main, Pause, World
from nnlo.comm.mpi.attendance import Attendance, Intent, Turnout, list_lost_ranks, make_absence_error, record_losses
from nnlo.comm.mpi.blocking import wait_for_request
from nnlo.comm.mpi.hosting import (
    FIRST_WORKER,
    CoordinatorTransport,
    HostedCoordinator,
    HostingEngine,
    JointTransport,
    Loopback,
)
from nnlo.comm.mpi.lifecycle import (
    MPI,
    PROBES,
    abort,
    has_ulfm,
    loaded_library,
    query_thread_level,
    unlink_mpich_memory,
)
from nnlo.comm.mpi.progress import ProgressEngine
from nnlo.comm.mpi.transport import MpiTransport
from nnlo.comm.shm.host import HostEndpoint
from nnlo.comm.virtual.rng import RandomStates
from nnlo.errors import LauncherLost, NnloError, OptionsError, PeerLost
from nnlo.logs import EACH_TIME, LOG, log_fatal_error, warn_once
from nnlo.open_loop import OPEN_LOOPS
from nnlo.runtime.forks import EndForks
from nnlo.runtime.launcher import OPEN_MPI
from nnlo.runtime.mpi_library import find_fabrics
from nnlo.runtime.status import choose_failure_code, report_error

T = TypeVar("T")

#: Seconds that a rank waits per lower rank, and at most, before it prints an error and aborts: if several ranks fail in
#: the same way, only one of them should report it.
REPORT_DELAY = 0.4
MAX_REPORT_DELAY = 2.0
#: Seconds after which a rank that waits for others to begin says so.
REMINDER_DELAY = 30.0
_SERVER_ADVICE = "give the earlier custom loop a mode without a server, such as mode='allreduce'"


def _connect_host(comm: MPI.Intracomm, transport: str, peer: int) -> tuple[HostEndpoint | None, dict[int, int]]:
    """This rank's connections to the others on its host, and `ProgressEngine.host_of`. `peer` is this rank's peer id.

    There are no connections without other ranks on the host, or if `transport` is "mpi". Nor are there any if the ranks
    of the host cannot share memory. That gives a warning or, if `transport` is "shm", an OptionsError on all ranks.
    """
    if transport == "mpi":
        return None, {}
    host_comm = comm.Split_type(MPI.COMM_TYPE_SHARED)
    peers = host_comm.allgather(peer)
    token = host_comm.bcast(os.urandom(8).hex())
    host = None
    obstacle = ""
    try:
        host = HostEndpoint(token, peer, frozenset(peers)) if len(peers) > 1 else None
    except OSError as error:
        obstacle = str(error)
    obstacle = _first_obstacle(host_comm, obstacle)  # from here on, all ranks of the host listen
    if host is not None and not obstacle and not host.can_reach(peers[0]):
        obstacle = "they are in separate containers or network namespaces"
    obstacle = _first_obstacle(host_comm, obstacle)
    host_comm.Free()
    if host is not None and obstacle:
        host.close()
        host = None
    all_peers, hosts, obstacles = zip(*comm.allgather((peer, peers[0] if host else peer, obstacle)), strict=True)
    if anywhere := next(filter(None, obstacles), ""):
        problem = f"the ranks of a host cannot share memory here ({anywhere})"
        if transport == "shm":
            fault = OptionsError(f"--transport shm: {problem}: give --transport auto")
            fault.agreed = True
            raise fault
        if comm.rank == 0:
            warn_once(f"{problem}: they exchange MPI messages instead, as with --transport mpi")
    return host, dict(zip(all_peers, hosts, strict=True))


def _first_obstacle(comm: MPI.Comm, own: str) -> str:
    """The reason of the first rank that cannot share memory; empty if all can."""
    first = comm.allreduce(comm.rank if own else comm.size, MPI.MIN)
    return str(comm.bcast(own, first)) if first < comm.size else ""


def _is_open_mpi_over_tcp(comm: MPI.Intracomm) -> bool:
    """Whether the ranks run under Open MPI on several hosts, of which one has no RDMA adapter."""
    if loaded_library().family != OPEN_MPI:
        return False
    names, fabrics = zip(*comm.allgather((MPI.Get_processor_name(), find_fabrics())), strict=True)
    return len(set(names)) > 1 and not all(fabrics)


def follow_pauses(coroutine: Coroutine[Any, Any, T]) -> Generator[None, Any, T]:
    """Run a role, and yield whenever it awaits a `Pause`."""
    value = None
    while True:
        try:
            with EndForks():
                awaited = coroutine.send(value)
        except StopIteration as stop:
            result: T = stop.value
            return result
        if not isinstance(awaited, Pause):
            raise TypeError(f"a role may await only its transport, not {awaited!r}")
        value = yield


class MpiWorld(World):
    """The ranks of an mpi4py communicator.

    Args:
        spin: Whether idle ranks wait without sleeping, which needs a core for each rank.
        transport: How ranks on the same host communicate, one of TRANSPORTS.
    """

    _first_peer = 0
    _engine_class = ProgressEngine

    def __init__(self, comm: MPI.Intracomm, spin: bool = False, transport: str = "auto") -> None:
        self.comm = comm
        self.size = self._first_peer + comm.size
        self.spin = spin
        self.transport = transport
        if MPI.COMM_WORLD.size > 1:
            excepthook.install()

    def rank_in_job(self, peer: int) -> int:
        return self._job_ranks[max(0, peer - self._first_peer)]

    @cached_property
    def _job_ranks(self) -> list[int]:
        return self.comm.Get_group().Translate_ranks(None, MPI.COMM_WORLD.Get_group())

    def open(self) -> MpiTransport:
        """Create this rank's transport to all others; every rank calls this."""
        reduce_timer_slack()
        self._wait_for_ranks()
        comm = self.comm.Dup()
        if comm.size == MPI.COMM_WORLD.size:
            unlink_mpich_memory()
        if self._is_whole_job and Attendance.current is None:
            Attendance.current = Attendance(self.comm)
        peers = tuple(range(self._first_peer, self.size))
        failures = MpiFailures(comm, self._first_peer) if has_ulfm() else None
        host, host_of = _connect_host(self.comm, self.transport, peers[comm.rank])
        engine = self._engine_class(host, comm, failures, direct=self.transport == "auto", rank_in_job=self.rank_in_job)
        engine.host_of = host_of
        engine.is_open_mpi_over_tcp = _is_open_mpi_over_tcp(self.comm)
        engine.thread.level = query_thread_level()
        return MpiTransport(comm, peers, self.spin, engine)

    @property
    def _is_whole_job(self) -> bool:
        """Whether these are all ranks of the job, and not those of a trial, which its search looks after."""
        return 1 < self.comm.size == MPI.COMM_WORLD.size and not self.outlives_errors

    @property
    def _attendance(self) -> Attendance | None:
        """What tells who makes a call; None for a part of the job, before its first call, and in exit handlers."""
        attendance = Attendance.current
        return attendance if attendance and self._is_whole_job and not attendance.has_left else None

    def describe_absence(self) -> str | None:
        """Say which rank is known to make no call, and what to do about it; None if all may come."""
        if lost := list_lost_ranks().intersection(self._job_ranks):
            return f"rank {min(lost)} is lost: resume from a checkpoint in a new job"
        if servers := {rank for loop in OPEN_LOOPS for rank in loop.absent_ranks}.intersection(self._job_ranks):
            return f"rank {min(servers)} is a parameter server, whose script ends in run.prepare(): {_SERVER_ADVICE}"
        return None

    def attend(self, call: Intent, has_model: bool = True) -> Turnout:
        """Wait until it is known who else makes `call`. Without an `Attendance`, all ranks are taken to make it.

        Raises:
            OptionsError: If rank 0 and some of the others make it, or rank 0 alone starts a training.
        """
        if self._attendance is None:
            return Turnout.ALL
        turnout = self._attendance.attend(call, has_model, self._make_start_check())
        if turnout is Turnout.SOME:
            error = make_absence_error(
                "some have left the script, make another call or have no model: make the same call on all ranks"
            )
            error.is_duplicate = self.comm.rank > 0
            raise error
        return turnout

    def announce_loop(self) -> None:
        if self._attendance:
            self._attendance.announce_init()

    def leave_script(self) -> None:
        # Only for a loop of the whole job: all ranks then leave, and so agree on how calls in exit handlers begin.
        if self._attendance:
            self._attendance.leave()

    def _wait_for_ranks(self) -> None:
        """Wait until all ranks have come. Raises OptionsError if one never will."""
        if not self.outlives_errors and (absence := self.describe_absence()):
            raise make_absence_error(absence)
        if self._attendance is None:
            wait_for_request(self.comm.Ibarrier(), self._make_start_check())
        elif self.attend(Intent.START) is Turnout.ALONE:
            raise make_absence_error(
                "rank 0 has left the script, as a parameter server does in run.prepare(): "
                f"make the call on all ranks, {_SERVER_ADVICE}"
            )

    def _make_start_check(self) -> Callable[[], None]:
        """What to call while the other ranks have not begun. In a custom loop, they may first need a message."""
        remind = StartReminder(self.comm.rank)

        def between_polls() -> None:
            remind()
            for loop in OPEN_LOOPS:
                loop.advance_messages()

        return between_polls

    def start(self, main: Main[T]) -> Generator[None, Any, T | None]:
        try:
            transport = self.open()
        except MPI.Exception as error:
            self.abort(error)
        lost = transport.engine.liveness.lost
        try:
            with record_losses(lambda: [self.rank_in_job(peer) for peer in lost]):
                result = yield from follow_pauses(self._run_rank(main, transport))
        except BaseException as error:
            if not getattr(error, "agreed", False):
                self.abort(error)
            if isinstance(error, NnloError):
                error.is_duplicate = self.comm.rank > 0
            self.close(transport)
            raise
        self.close(transport)
        return result if self.comm.rank == 0 else None

    def _run_rank(self, main: Main[T], transport: MpiTransport) -> Coroutine[Any, Any, T]:
        return main(transport)

    def close(self, transport: MpiTransport) -> None:
        """Free what `open` has created; every rank calls this."""
        transport.close()
        transport.engine.close()

    def abandon(self, reason: str) -> None:
        print(f"nnlo: rank {MPI.COMM_WORLD.rank}: {reason}", file=sys.stderr, flush=True)
        abort()

    def abort(self, error: BaseException) -> NoReturn:
        """Print the error and abort the job: the other ranks may be doing anything, so they cannot be asked to exit."""
        if isinstance(error, LauncherLost):  # MPI cannot abort without it, but every rank notices by itself
            log_fatal_error(str(error))
            os._exit(1)
        if isinstance(error, PeerLost):
            error = error.renumber(self.rank_in_job)
        report_error(error)
        time.sleep(min(self.comm.rank * REPORT_DELAY, MAX_REPORT_DELAY))
        report_error(error)  # again, since an update that rank 0 had begun may have overwritten the first report
        text = _describe_error(error, f"nnlo: rank {MPI.COMM_WORLD.rank} on {MPI.Get_processor_name()}")
        log_fatal_error(text)
        print(text, file=sys.stderr, flush=True)
        abort(choose_failure_code(error))


class HostingWorld(MpiWorld):
    """An MPI world whose ranks are all workers. Rank 0 also runs the coordinator, which `size` counts as one more."""

    hosts_coordinator = True
    _first_peer = FIRST_WORKER
    _engine_class = HostingEngine

    async def _run_rank(self, main: Main[T], transport: MpiTransport) -> T:
        engine = transport.engine
        assert isinstance(engine, HostingEngine)
        loopback = Loopback()
        with ExitStack() as stack:
            stack.callback(setattr, engine, "needs_coordinator", False)
            if transport.rank > 0:
                return await main(JointTransport(transport, loopback))
            random = stack.enter_context(RandomStates())
            role = main(CoordinatorTransport(transport, loopback))
            coordinator = HostedCoordinator(role, random, self._fail)
            if self.outlives_errors:
                stack.callback(role.close)  # so that it closes its files and threads
            engine.coordinator = coordinator
            stack.callback(setattr, engine, "coordinator", None)
            has_ended = Condition(lambda: coordinator.has_ended)
            try:
                await main(JointTransport(transport, loopback))
            except NnloError as error:
                if error.agreed:  # the coordinator raises it too, and has files to write and close on the way
                    await transport.wait([has_ended])
                raise
            await transport.wait([has_ended])
            result: T = coordinator.result
            return result

    def _fail(self, error: BaseException) -> NoReturn:
        """Called for an error of the coordinator that the workers know nothing of."""
        self.abort(error)


def _describe_error(error: BaseException, where: str) -> str:
    """What to print about the error that ends the job; `where` names the rank that raised it."""
    if isinstance(error, KeyboardInterrupt):
        return (
            "nnlo: interrupted: all ranks end, and weights that were not saved are lost, as is the progress of any "
            "optimizer and scheduler: a training with a checkpoint folder saves them at Ctrl-C"
        )
    if isinstance(error, NnloError):
        return f"{where}: {error}"
    if isinstance(error, SystemExit) and isinstance(error.code, int):
        return f"{where}: the script has exited with code {error.code} before the end of its training"
    if isinstance(error, MPI.Exception) and error.Get_error_class() in (MPI.ERR_PROC_FAILED, MPI.ERR_REVOKED):
        return f"{where}: another rank has died, and what was under way needs all of them: start the job again"
    return f"{where} failed:\n{''.join(traceback.format_exception(error))}"


class StartReminder:
    """Called while this rank waits for the others to begin: says after a while what they have to do."""

    def __init__(self, rank: int) -> None:
        self._due = time.monotonic() + REMINDER_DELAY if rank < 2 else math.inf  # rank 0, or one that waits for rank 0

    def __call__(self) -> None:
        if time.monotonic() > self._due:
            self._due = math.inf
            LOG.warning(
                "still waiting for other ranks to start; every rank has to make the same call, such as fit(), "
                "predict() or a manager's train(): for a call on one rank alone, give comm=MPI.COMM_SELF",
                extra=EACH_TIME,
            )


class MpiFailures:
    """The ranks of `comm` that have died, as Open MPI's ULFM reports them; their peer ids count from `first_peer`."""

    error = MPI.Exception

    def __init__(self, comm: MPI.Intracomm, first_peer: int = 0) -> None:
        self._comm = comm
        self._first_peer = first_peer
        self._group = comm.Get_group()

    def dead_ranks(self) -> list[int]:
        """The ranks that are known to be dead; ends this one if another has aborted the job."""
        for _ in range(PROBES):
            self._comm.Iprobe(self._comm.rank)  # ANY_SOURCE would fail once a rank has died
        if MPI.COMM_WORLD.Is_revoked():
            abort()
        failed = self._comm.Get_failed()
        if not failed.size:
            return []
        return [self._first_peer + rank for rank in failed.Translate_ranks(None, self._group)]
