"""The communicator of a trial's function, whose blocking calls raise an error when another rank has failed."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from nnlo.comm.mpi.block.call import BlockCall, Gate
from nnlo.comm.mpi.lifecycle import MPI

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
    joins = any(word in collective.__name__.lower() for word in ("reduce", "gather"))

    @wraps(collective)
    def call(comm: BlockComm, *arguments: Any, **keywords: Any) -> Any:
        comm.call.pass_gate(comm.gate)
        for on_join in comm.call.on_join if joins else ():
            on_join()
        result = collective(MPI.Intracomm(comm), *arguments, **keywords)
        return BlockComm.adopt(result, comm.call) if isinstance(result, MPI.Intracomm) and result else result

    return call


for _name in _COLLECTIVES:
    setattr(BlockComm, _name, _put_behind_gate(getattr(MPI.Intracomm, _name)))
