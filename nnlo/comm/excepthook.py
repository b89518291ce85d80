"""Ends a job after an uncaught exception: on all ranks, since the others would wait for ever, and with its exit code.

Importing nnlo installs the hook if a launcher has started several ranks, or under `nnlo supervise`. So does a training
with checkpoints and, under a launcher that nnlo does not know, `MpiWorld`.
"""

from __future__ import annotations

import io
import os
import sys
import time
from types import TracebackType

from nnlo.errors import Cause, Finished, NnloError, Preempted
from nnlo.runtime.forks import reset_in_children
from nnlo.runtime.launcher import launched_rank
from nnlo.runtime.status import report_error

#: Seconds that a rank holds back a refusal, since rank 0 probably has the same, prints it and ends the job.
_REFUSAL_DELAY = 3.0
#: False in a forked child, which cannot remove the hook: another library's hook may call it.
_is_active = False


def install() -> None:
    """Install the hook, which calls the previous one first; does nothing if it is the current hook."""
    global _is_active
    _is_active = True
    # Otherwise `hydra.main` turns each exception into `sys.exit(1)`, which the hook does not see.
    os.environ.setdefault("HYDRA_FULL_ERROR", "1")
    if getattr(sys.excepthook, "__module__", None) == __name__:
        return
    previous = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if not _is_active:
            previous(kind, error, trace)
            return
        report_error(error)
        if isinstance(error, (Preempted, Finished)) and not (sys.flags.inspect or hasattr(sys, "ps1")):
            if launched_rank() == 0:
                print(f"nnlo: {error}", file=sys.stderr, flush=True)
            vars(sys).pop("last_value", None)  # by which `nnlo.comm.shutdown` would tell a failure
            sys.exit(error.exit_code)
        aborts = _has_other_ranks() and not (isinstance(error, NnloError) and error.agreed)
        if aborts and isinstance(sys.stderr, io.StringIO):  # torch.distributed's hook prints it only after this one
            sys.stderr = sys.__stderr__
        if isinstance(error, NnloError) and error.is_duplicate and error.__cause__ is None:
            return
        if isinstance(error, NnloError) and error.cause is Cause.USAGE and _has_other_ranks():
            if error.is_duplicate:
                return
            trace = error.__traceback__ = _cut_at_library(trace)
            error.__cause__ = None
            if aborts and launched_rank() > 0:
                time.sleep(_REFUSAL_DELAY)
        previous(kind, error, trace)
        if aborts:
            from nnlo.comm.mpi.lifecycle import abort

            abort()

    sys.excepthook = hook


def _cut_at_library(trace: TracebackType | None) -> TracebackType | None:
    """The frames of a traceback up to the script's call of nnlo, whose decorators run in contextlib."""
    if trace is None or trace.tb_frame.f_globals.get("__name__", "").startswith(("nnlo.", "contextlib")):
        return None
    return TracebackType(_cut_at_library(trace.tb_next), trace.tb_frame, trace.tb_lasti, trace.tb_lineno)


def _has_other_ranks() -> bool:
    """Whether MPI is running with more than one rank."""
    mpi = sys.modules.get("mpi4py.MPI")
    return mpi is not None and mpi.Is_initialized() and not mpi.Is_finalized() and mpi.COMM_WORLD.size > 1


def _deactivate() -> None:
    global _is_active
    _is_active = False


reset_in_children(_deactivate)
