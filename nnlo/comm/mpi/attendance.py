"""Finds out which ranks make a call, so that no rank waits for one that has left the script or is lost.

Only a rank itself knows whether it is late or will never come. So from the job's first call on, each rank tells rank 0
of every call that needs all ranks, and of the end of its script. Rank 0 decides once it has a note from each, and
answers the ranks that wait. After the end of its own script, it answers that it has left. No clock decides who makes a
call: a rank that is busy, or blocked in the script's own communication, is waited for.

If a rank dies while its note is due, MPI raises an error, as it would in the call itself.
"""

from __future__ import annotations

import atexit
import math
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from enum import IntEnum, auto
from typing import ClassVar, NamedTuple

import numpy as np

from nnlo.comm.backoff import Backoff
from nnlo.comm.mpi.blocking import wait_for_request
from nnlo.comm.mpi.lifecycle import MPI
from nnlo.errors import OptionsError
from nnlo.runtime.forks import find_exit_code, reset_in_children

#: Seconds that rank 0 stays at its exit, if the other ranks may need that exit to learn of its failure.
_SHORT_STAY = 5.0
#: The ranks of the job that ended trainings have lost, and for each running one a function that lists its own.
_lost_ranks: set[int] = set()
_running: list[Callable[[], Collection[int]]] = []


class Intent(IntEnum):
    """What a rank is about to do."""

    START = auto()  # connect to the others, as a training does first
    EVALUATE = auto()
    PREDICT = auto()
    LANDSCAPE = auto()
    INIT = auto()  # end its earlier custom loops, which needs rank 0; this note gets no answer
    EXIT = auto()  # nor does this one


class Turnout(IntEnum):
    """Who makes a call."""

    ALL = auto()
    ALL_WITH_ONE_MODEL = auto()  # and only rank 0 has a model
    ALONE = auto()  # on rank 0: no other rank. On the others: rank 0 has left
    SOME = auto()


class _Note(NamedTuple):
    call: int
    has_model: int
    inits: int  # the sender's calls of `nnlo.init` so far


class Attendance:
    """This rank's part in the exchange of notes. All ranks create it together, from a communicator of the whole job."""

    current: ClassVar[Attendance | None] = None

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = comm.Split(0, MPI.COMM_WORLD.rank)
        self._inits = 0
        self._notes: dict[int, _Note] = {}  # on rank 0: those that have no answer yet
        self._is_alone = False  # on the other ranks: whether rank 0 has said that it has left
        self.has_left = False
        # MPI deletes this attribute first thing in MPI_Finalize, which a script may call itself.
        self._key = MPI.Comm.Create_keyval(delete_fn=lambda *_: self._end())
        MPI.COMM_SELF.Set_attr(self._key, True)
        atexit.register(self._end_at_exit)

    def attend(self, call: Intent, has_model: bool, check: Callable[[], object]) -> Turnout:
        """Wait until it is known who else makes `call`; `check` is called while waiting."""
        if self._is_alone:
            return Turnout.ALONE
        if self._comm.rank:
            self._send(0, _Note(call, has_model, self._inits))
            turnout = Turnout(self._receive(0, 1, check)[0])
            self._is_alone = turnout is Turnout.ALONE
            return turnout
        notes = {rank: self._read_note(rank, check) for rank in range(1, self._comm.size)}
        models = {bool(note.has_model) for note in notes.values()}
        matches = {note.call == call for note in notes.values()}
        if matches == {False} and call is not Intent.START:
            return Turnout.ALONE  # the notes stay, for the next calls of this rank
        turnout = Turnout.SOME
        if matches == {True} and len(models) == 1:
            turnout = Turnout.ALL if has_model and all(models) else Turnout.ALL_WITH_ONE_MODEL
        self._answer(turnout)
        return turnout

    def announce_init(self) -> None:
        """Say that this rank begins another custom loop, without waiting."""
        self._inits += 1
        if self._comm.rank:
            self._send(0, _Note(Intent.INIT, True, self._inits))

    def leave(self) -> None:
        """Say that this rank's script has ended, without waiting. Calls in exit handlers then wait for all ranks."""
        if self._comm.rank and not self.has_left:
            with suppress(MPI.Exception):  # rank 0 has died
                self._send(0, _Note(Intent.EXIT, True, self._inits))
        self.has_left = True

    def _read_note(self, rank: int, check: Callable[[], object]) -> _Note:
        """Return the next note of `rank`, without those of an `init` that this rank has come to as well."""
        note = self._notes.get(rank)
        while note is None or (note.call == Intent.INIT and note.inits <= self._inits):
            note = self._notes[rank] = _Note(*self._receive(rank, len(_Note._fields), check))
        return note

    def _answer(self, turnout: Turnout) -> None:
        for rank, note in list(self._notes.items()):
            if note.call not in (Intent.INIT, Intent.EXIT):
                self._send(rank, [turnout])
                del self._notes[rank]

    def _send(self, rank: int, numbers: Collection[int]) -> None:
        self._comm.Send(np.array(numbers, dtype=np.int64), rank)  # so short that MPI does not wait for the receiver

    def _receive(self, rank: int, count: int, check: Callable[[], object]) -> list[int]:
        numbers = np.empty(count, dtype=np.int64)
        wait_for_request(self._comm.Irecv(numbers, rank), check, (numbers,))
        return [int(number) for number in numbers]

    def _end_at_exit(self) -> None:
        if Attendance.current is self and not MPI.Is_finalized():
            MPI.COMM_SELF.Delete_attr(self._key)

    def _end(self) -> None:
        """Leave. Rank 0 stays until all have left, unless a lost rank would never say so.

        It stays to answer their calls, and to take their notes: UCX warns of each message that nobody has received.
        """
        self.leave()
        if self._comm.rank or list_lost_ranks():
            return
        deadline = time.monotonic() + (_SHORT_STAY if _may_exit_end_job() else math.inf)
        patience = Backoff(spin=False)
        status = MPI.Status()
        staying = set(range(1, self._comm.size))
        staying -= {rank for rank, note in self._notes.items() if note.call == Intent.EXIT}
        with suppress(MPI.Exception):  # a rank has died
            self._answer(Turnout.ALONE)
            while staying and time.monotonic() < deadline:
                if not self._comm.Iprobe(status=status):
                    patience.pause()
                    continue
                note = _Note(*self._receive(status.source, len(_Note._fields), lambda: None))
                if note.call == Intent.EXIT:
                    staying.remove(status.source)
                elif note.call != Intent.INIT:
                    self._send(status.source, [Turnout.ALONE])
            for rank in staying:  # the answer to its next call, if it makes one
                self._send(rank, [Turnout.ALONE])


def _may_exit_end_job() -> bool:
    """Whether this process may exit without MPI_Finalize, and so free ranks that wait for it in the script's MPI call.

    A failed rank does so with ULFM, and under `python -m mpi4py`, there also for a code that nnlo has not seen.
    """
    return find_exit_code() != 0 or "mpi4py.run" in sys.modules


reset_in_children(lambda: setattr(Attendance, "current", None))


@contextmanager
def record_losses(list_lost: Callable[[], Collection[int]]) -> Iterator[None]:
    """A context for a training, in which `list_lost` returns the ranks of the job that it has lost."""
    _running.append(list_lost)
    try:
        yield
    finally:
        _running.remove(list_lost)
        _lost_ranks.update(list_lost())


def list_lost_ranks() -> set[int]:
    """Return the ranks of the job whose loss this process has survived."""
    return _lost_ranks.union(*(list_lost() for list_lost in _running))


def make_absence_error(reason: str) -> OptionsError:
    """Return the refusal of a call that lacks ranks. No rank is left waiting, so it need not abort the job."""
    error = OptionsError(f"this call needs all its ranks, but {reason}, or pass comm=MPI.COMM_SELF to run on one rank")
    error.agreed = True
    return error
