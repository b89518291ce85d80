"""Tells scripts for NNLO what to write in place of the attributes that only NNLO's `MPIManager` has."""

from __future__ import annotations

from typing import Any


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
