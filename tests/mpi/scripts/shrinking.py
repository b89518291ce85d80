"""Rank 2 dies while all prepare a training; the others learn of it together, and go on without it."""

from __future__ import annotations

import os
import signal

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.comm.mpi.lifecycle import MPI
from nnlo.comm.mpi.trial_world import TrialWorld
from nnlo.errors import TrialFailed

COMM = MPI.COMM_WORLD


def prepare() -> None:
    if COMM.rank == 2:
        os.kill(os.getpid(), signal.SIGKILL)


async def main(transport: Transport) -> list[int]:
    return await all_gather_object(transport, COMM.rank)


try:
    TrialWorld(COMM).run_on_all(prepare, undo=lambda _: None)
except TrialFailed as failed:
    if (left := TrialWorld(COMM.Shrink()).run(main)) is not None:
        print(failed, left, flush=True)
