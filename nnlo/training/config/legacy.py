"""What command lines and scripts for NNLO use: its flags, and the attributes of its `MPIManager`.

The flags ask for what is always the case here, and are accepted so that NNLO's command lines run unchanged.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from nnlo.errors import OptionsError
from nnlo.options import Options, option

#: The --loss of NNLO's command lines for a model whose step computes its own.
DUMMY_LOSS = "dummy"


@dataclass(frozen=True, kw_only=True)
class LegacyArguments(Options):
    """Compatibility with NNLO"""

    backend: str = option(
        "torch", help="has no effect: the framework follows from the model", choices=lambda: ("torch", "keras")
    )
    tf: bool = option(False, help="has no effect: every model runs on torch")
    thread_validation: bool = option(
        True, help="accepted for older scripts; a rank 0 that does not train validates in the background by itself"
    )

    def check(self) -> None:
        if not self.thread_validation:
            raise OptionsError("--no-thread-validation: the mode decides where validation runs: drop it")


def _missing(name: str, advice: str) -> Any:
    """Return a property that raises an AttributeError with `advice` when it is read."""

    def refuse(_: object) -> None:
        raise AttributeError(f"MPIManager has no '{name}', as NNLO's had: {advice}")

    return property(refuse)


class LegacyAttributes:
    """The base class of `MPIManager`. Reading any of these attributes raises an error that says what to write."""

    process = _missing("process", "call manager.train() on every rank, then manager.record_details(path)")
    free_comms = _missing("free_comms", "drop the call, since train() frees what it uses")
    is_master = _missing("is_master", "write comm.rank == 0")
    should_validate = _missing("should_validate", "write comm.rank == 0")
    parent_rank = _missing("parent_rank", "the master is the rank with comm.rank == 0")
    worker_id = _missing("worker_id", "write comm.rank, or self.worker in a subclass of Data")
    num_workers = _missing("num_workers", "write manager.job.topology.workers")
    comm_block = _missing("comm_block", "use the communicator that the manager was given")
    comm_masters = _missing("comm_masters", "use the communicator that the manager was given")
    comm_instance = _missing("comm_instance", "use the communicator that the manager was given")
