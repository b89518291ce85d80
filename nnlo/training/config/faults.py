"""The options for lost workers, workers that hang, and files that cannot be read."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from nnlo.options import MOST_SECONDS, Options, build_options, option

_ON_WORKER_LOSS = ("continue", "stop")
_ON_BAD_FILE = ("stop", "skip")
#: As in torch, for NCCL.
_GROUP_START_SECONDS = 600.0


@dataclass(frozen=True, kw_only=True)
class FaultToleranceArguments(Options):
    """Fault tolerance"""

    on_worker_loss: str = option(
        "continue",
        help="what to do when a worker dies: continue with the others, which take over its work, or stop the job; "
        "to continue, start the job with Open MPI's mpirun --with-ft ulfm",
        choices=lambda: _ON_WORKER_LOSS,
        metavar="WHAT",
    )
    stall_timeout: float = option(
        1800.0,
        help="seconds that a rank may take for one batch before it counts as dead; a validation batch or a step of "
        "the set-up gets the same time, but at least 10 seconds; if given, it also replaces the 600 seconds that "
        "NCCL or gloo may take to start; 0: no limit",
        metavar="SECONDS",
        at_least=0,
        at_most=MOST_SECONDS,
    )
    on_bad_file: str = option(
        "stop",
        help="what to do if samples cannot be read during training, for example because a file is damaged: "
        "stop the job, or go on with the others and count the batches that are missing",
        choices=lambda: _ON_BAD_FILE,
        metavar="WHAT",
    )
    min_workers: int = option(1, help="stop the job if fewer workers than this are left", metavar="N", at_least=1)


def choose_start_timeout(options: Mapping[str, Any]) -> float:
    """The seconds that a backend of torch.distributed may take to start, by the options that the user has given."""
    if "stall_timeout" not in options:
        return _GROUP_START_SECONDS
    return build_options(FaultToleranceArguments, options).stall_timeout or math.inf
