"""Messages above 2 GiB. Before MPI 4.0, counts are C ints, so a large buffer travels as one element of a large type."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from nnlo.comm.mpi.lifecycle import MPI

#: The largest count that MPI is given, in bytes.
MAX_BYTES = 2**31 - 1


def is_large(nbytes: int) -> bool:
    """Whether `nbytes` is too large for a count of MPI's."""
    return nbytes > MAX_BYTES


def split_for_reduction(memory: Tensor, dtype: torch.dtype) -> Sequence[Tensor]:
    """Views that cover `memory`, none of which is large as `dtype`."""
    most = MAX_BYTES // dtype.itemsize
    return torch.split(memory.view(-1), most) if memory.numel() > most else [memory]


def call_mpi(method: Callable[..., Any], *arguments: Any, has_rows: bool = False) -> Any:
    """Call a method of an mpi4py communicator with buffers of any size.

    Args:
        method: a send, a receive, a broadcast, an allgather or an all-to-all. Reductions need MPI's predefined
            types, so their buffers go through `split_for_reduction` first.
        arguments: its arguments. The buffers, arrays or memoryviews, come first, and the first of them holds one
            rank's data.
        has_rows: whether one rank's data is a row of the last argument instead.
    """
    if not any(is_large(getattr(argument, "nbytes", 0)) for argument in arguments):
        return method(*arguments)
    datatype = _create_datatype(arguments[-1][0].nbytes if has_rows else arguments[0].nbytes)
    try:
        return method(*([part, 1, datatype] if hasattr(part, "nbytes") else part for part in arguments))
    finally:
        datatype.Free()  # MPI keeps it for as long as a request uses it


def _create_datatype(nbytes: int) -> MPI.Datatype:
    """A committed type of `nbytes` contiguous bytes, which matches the same bytes sent or received in any other way."""
    blocks, rest = divmod(nbytes, MAX_BYTES)
    block = MPI.UNSIGNED_CHAR.Create_contiguous(MAX_BYTES)
    datatype = MPI.Datatype.Create_struct([blocks, rest], [0, nbytes - rest], [block, MPI.UNSIGNED_CHAR])
    block.Free()
    return datatype.Commit()
