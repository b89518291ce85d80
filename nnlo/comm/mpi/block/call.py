"""One call of a trial's function on all ranks of a block, and the communicator that the function gets.

A rank that fails sends an alarm, for which the others look whenever they wait. Each rank then leaves the function by
an exception, with its communication as it is. `BlockCall.close` waits for all ranks, and cleans up.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Iterable
from functools import partial, wraps
from typing import Any

import numpy as np

from nnlo.comm.backoff import Backoff
from nnlo.comm.liveness import LivenessMonitor
from nnlo.comm.mpi.blocking import all_gather_variable
from nnlo.comm.mpi.lifecycle import MPI
from nnlo.comm.mpi.recovery import complete_collectives, count_collectives, discard_messages, drain, list_sends
from nnlo.comm.mpi.transport import MpiTransport
from nnlo.comm.mpi.world import REMINDER_DELAY
from nnlo.errors import TrialAborted
from nnlo.logs import EACH_TIME, LOG

_ALARM = "alarm"
_RESULT = "result"
_OF_OBJECTS = (
    "barrier",
    "bcast",
    "gather",
    "scatter",
    "allgather",
    "alltoall",
    "reduce",
    "allreduce",
    "scan",
    "exscan",
)
_COLLECTIVES = (
    *_OF_OBJECTS,
    *map(str.capitalize, _OF_OBJECTS),
    *("Gatherv", "Scatterv", "Allgatherv", "Alltoallv", "Alltoallw", "Reduce_scatter", "Reduce_scatter_block"),
    *("Dup", "Clone", "Split", "Split_type", "Create"),
)


class BlockCall:
    """The communication of one call. All ranks of `comm` create this before the call, and `close` it afterwards.

    Attributes:
        error: The first exception with which this rank has left a training or the function.
        notes: By subject, the largest number that other ranks have posted.
        on_wait: Called whenever this rank looks for alarms; they may raise.
        gates: The gates that are open.
        transports: The transports of the trainings that are open, each with its gate.
        user_comms: The communicators that the function has.
        sends: This rank's notes, and its messages on `user_comms`, that may still be under way.
        has_met: Whether the ranks have done anything together.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._mail = comm.Dup()
        self._results: dict[int, Any] = {}
        self._launcher = LivenessMonitor(None, lambda peer: None)
        self.others = [rank for rank in range(comm.size) if rank != comm.rank]
        self.error: BaseException | None = None
        self.notes: dict[str, float] = {}
        self.on_wait: list[Callable[[], None]] = []
        self.gates: list[Gate] = []
        self.transports: dict[MpiTransport, Gate] = {}
        self.user_comms: list[MPI.Intracomm] = []
        self.sends: list[MPI.Request] = []
        self.has_met = False

    # Notes and alarms.

    def post(self, ranks: Iterable[int], subject: str, value: Any) -> None:
        """Send a note, without waiting."""
        self.sends = [request for request in self.sends if not request.Test()]
        self.sends += [self._mail.isend((subject, value), rank) for rank in ranks]

    def _read_mail(self) -> None:
        status = MPI.Status()
        while self._mail.Iprobe(MPI.ANY_SOURCE, MPI.ANY_TAG, status):
            subject, value = self._mail.recv(source=status.Get_source())
            if subject == _RESULT:
                self._results[status.Get_source()] = value
            else:
                self.notes[subject] = max(value, self.notes.get(subject, value))

    def fail(self, error: BaseException) -> None:
        """Have all ranks leave the function."""
        if self.error is None:
            self.error = error
            self.post(self.others, _ALARM, 1)

    @property
    def has_failed(self) -> bool:
        """Whether this rank knows of an exception on any rank."""
        return self.error is not None or _ALARM in self.notes

    def check(self) -> None:
        """Raises TrialAborted if a rank has failed, or the call is over."""
        if self._mail:
            self._read_mail()
        if self.has_failed or not self._mail:
            raise TrialAborted("the trial has ended")
        for on_wait in self.on_wait:
            on_wait()

    # Waiting.

    def wait(self, condition: Callable[[], object], meanwhile: Callable[[], object] = lambda: None) -> None:
        """Wait until the condition holds. Raises TrialAborted if a rank has failed."""

        def look_around() -> None:
            meanwhile()
            self._progress()
            self.check()

        self.check()
        self._poll(condition, look_around)

    def _poll(self, condition: Callable[[], object], meanwhile: Callable[[], object]) -> None:
        backoff = Backoff(spin=False)
        while not backoff.poll(condition, 0):
            backoff.pause()
            self._launcher.check()
            meanwhile()

    def _progress(self) -> None:
        for transport in self.transports:
            transport.progress()

    def open_gate(self, comm: MPI.Intracomm) -> Gate:
        """A new gate for the ranks of `comm`, all of which call this."""
        self.gates.append(Gate(comm))
        return self.gates[-1]

    def free_gate(self, gate: Gate) -> None:
        """Free a gate at which no vote is under way, or will be."""
        self.gates.remove(gate)
        gate.comm.Free()

    def pass_gate(self, gate: Gate, meanwhile: Callable[[], object] = lambda: None) -> None:
        """Return on all ranks of the gate, or raise TrialAborted on all that call this."""
        self.has_met = True
        self.check()
        try:
            gate.vote(shuts=False)
            self.wait(gate.has_all_votes, meanwhile)
            if not gate.is_shut:
                gate.vote(shuts=False)
                self._poll(gate.has_all_votes, self._progress)
            if gate.is_shut:
                raise TrialAborted(
                    "this rank waits for a rank that has returned: make the calls of nnlo and of "
                    "trial.comm on all ranks of the block"
                )
        except BaseException as error:
            self.fail(error)
            raise

    # The end.

    def close(self, result: Any) -> list[Any]:
        """Wait until all ranks have left the function, and free what they have used; returns each rank's `result`."""
        self._reminder_due = time.monotonic() + REMINDER_DELAY
        self._poll(lambda: sum(gate.try_to_shut() for gate in self.gates) == len(self.gates), self._discard)
        self._reminder_due = math.inf
        self.sends += [request for transport in self.transports for request in list_sends(transport)]
        self._poll(self._has_sent_all, self._discard)
        self._results[self._mail.rank] = result
        self.post(self.others, _RESULT, result)  # which follows all other messages to each rank
        self._poll(lambda: self._has_sent_all() and len(self._results) == self._mail.size, self._discard)
        self._discard()
        for transport, gate in self.transports.items():
            counts = all_gather_variable(gate.comm, json.dumps(count_collectives(transport)).encode(), lambda: None)
            complete_collectives(transport, gate.comm, list(map(json.loads, counts)))
            transport.discard()
            transport.engine.close()
        self.transports.clear()
        for comm in filter(None, [self._mail, *self.user_comms, *(gate.comm for gate in self.gates)]):
            comm.Free()
        self.error = None  # whose traceback holds the function's variables
        return [self._results[rank] for rank in sorted(self._results)]

    def _has_sent_all(self) -> bool:
        return all(request.Test() for request in self.sends)

    def _discard(self) -> None:
        self._read_mail()
        discard_messages(MPI.Intracomm(comm) for comm in self.user_comms if comm)
        for transport in self.transports:
            if transport.engine.host is not None:
                transport.engine.host.wait(0)
            drain(transport)
        if self.error is not None and time.monotonic() > self._reminder_due:
            self._reminder_due = math.inf
            LOG.warning(
                "rank %d has left its trial (%r), and waits until the others return, or call nnlo or trial.report()",
                MPI.COMM_WORLD.rank,
                self.error,
                extra=EACH_TIME,
            )


class Gate:
    """A barrier that a rank may give up. It stands before MPI's collectives, which cannot be given up.

    All ranks of `comm` create the gate together, and pass it in two votes. A rank may give up during the first vote,
    which takes until all ranks have come. The second vote tells whether any rank has given up, so that all ranks pass
    or none does. A rank that will not come again votes to shut the gate.

    Attributes:
        comm: A duplicate of the communicator, which is free for other use once the gate is shut.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self.comm = comm.Dup()
        self._request = MPI.Request()
        self._shuts = np.zeros(1, np.int64)

    def vote(self, shuts: bool) -> None:
        """Begin the next vote, after the last is complete."""
        self._shuts[0] = shuts
        self._request = self.comm.Iallreduce(MPI.IN_PLACE, self._shuts, MPI.MAX)

    def has_all_votes(self) -> bool:
        return bool(self._request.Test())

    @property
    def is_shut(self) -> bool:
        """Whether the last vote is complete, and has shut the gate."""
        return not self._request and bool(self._shuts[0])

    def try_to_shut(self) -> bool:
        """Take the next step towards shutting the gate, without waiting; returns whether it is shut."""
        if self.has_all_votes() and not self.is_shut:
            self.vote(shuts=True)
        return self.is_shut


class BlockComm(MPI.Intracomm):
    """A communicator of mpi4py among ranks of a `BlockCall`, which frees it.

    Its collectives, `send` and `recv` raise TrialAborted instead of waiting for a rank that has failed. So do those of
    the communicators that are derived from it.
    """

    call: BlockCall
    gate: Gate

    @classmethod
    def adopt(cls, comm: MPI.Intracomm, call: BlockCall) -> BlockComm:
        """Take a new communicator over; all its ranks call this."""
        adopted = cls(comm)
        adopted.call = call
        adopted.gate = call.open_gate(comm)
        call.user_comms.append(adopted)
        return adopted

    def send(self, obj: Any, dest: int, tag: int = 0) -> None:
        self._complete_send(self.isend(obj, dest, tag))

    def Send(self, buf: Any, dest: int, tag: int = 0) -> None:
        self._complete_send(self.Isend(buf, dest, tag))

    def _complete_send(self, request: MPI.Request) -> None:
        self.call.has_met = True
        self.call.sends.append(request)
        self.call.wait(request.Test)

    def recv(self, buf: Any = None, source: int = MPI.ANY_SOURCE, tag: int = MPI.ANY_TAG, status: Any = None) -> Any:
        self.call.wait(partial(self.Iprobe, source, tag))
        return super().recv(buf, source, tag, status)

    def Recv(self, buf: Any, source: int = MPI.ANY_SOURCE, tag: int = MPI.ANY_TAG, status: Any = None) -> None:
        self.call.wait(partial(self.Iprobe, source, tag))
        super().Recv(buf, source, tag, status)


def _put_behind_gate(collective: Callable[..., Any]) -> Callable[..., Any]:

    @wraps(collective)
    def call(comm: BlockComm, *arguments: Any, **keywords: Any) -> Any:
        comm.call.pass_gate(comm.gate)
        result = collective(MPI.Intracomm(comm), *arguments, **keywords)
        return BlockComm.adopt(result, comm.call) if isinstance(result, MPI.Intracomm) and result else result

    return call


for _name in _COLLECTIVES:
    setattr(BlockComm, _name, _put_behind_gate(getattr(MPI.Intracomm, _name)))
