"""Folders and files that all ranks of a real MPI job share."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import h5py

from tests.support.jobs import labelled

if TYPE_CHECKING:
    from mpi4py import MPI


@contextmanager
def shared_folder(comm: MPI.Comm) -> Iterator[Path]:
    """One folder for all ranks, gone in the end."""
    made = tempfile.TemporaryDirectory() if comm.rank == 0 else None
    try:
        yield Path(comm.bcast(made and made.name))
        comm.Barrier()
    finally:
        if made:
            made.cleanup()


def on_rank_0(comm: MPI.Comm, work: Callable[[], Any]) -> None:
    if comm.rank == 0:
        work()
    comm.Barrier()


def write_h5(path: Path, rows: int = 60, missing: int = 0, names: tuple[str, str] = ("features", "labels")) -> None:
    """A file of `rows` features and `missing` labels fewer."""
    x, y = labelled(rows)
    with h5py.File(path, "w") as file:
        file[names[0]], file[names[1]] = x, y[: rows - missing]
