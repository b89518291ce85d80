"""Ends the whole job after an uncaught exception on one rank, for which the other ranks would wait for ever.

Importing nnlo installs the hook if a launcher has started several ranks. Under a launcher that nnlo does not know,
`MpiWorld` installs it.
"""

from __future__ import annotations

import sys
from types import TracebackType

from nnlo.errors import NnloError


def install() -> None:
    """Install the hook, which calls the previous one first; does nothing if it is the current hook."""
    if getattr(sys.excepthook, "__module__", None) == __name__:
        return
    previous = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        previous(kind, error, trace)
        if _has_other_ranks() and not (isinstance(error, NnloError) and error.agreed):
            from nnlo.comm.mpi.lifecycle import abort

            abort()

    sys.excepthook = hook


def _has_other_ranks() -> bool:
    """Whether MPI is running with more than one rank."""
    mpi = sys.modules.get("mpi4py.MPI")
    return mpi is not None and mpi.Is_initialized() and not mpi.Is_finalized() and mpi.COMM_WORLD.size > 1
