"""The all-gather that tolerates lost ranks."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from nnlo.comm.mpi.ft_allgather import FaultTolerantAllGather, pack_parts, unpack_parts
from nnlo.comm.mpi.progress import ProgressEngine
from tests.support.dead_ranks import Failed, Known


@pytest.mark.parametrize("parts", [[], [b""], [b"a", b"", b"bc"], [bytes(range(256))] * 3], ids=len)
def test_packed_parts_are_unpacked(parts: list[bytes]) -> None:
    assert unpack_parts(pack_parts(parts)) == parts


class Size:
    """A message that has arrived: a text of three bytes follows."""

    def __init__(self, memory: np.ndarray[Any, Any]) -> None:
        memory.view(np.int64)[0] = 3

    def Test(self) -> bool:
        return True


@pytest.mark.parametrize("before", [0, 1])
def test_a_rank_that_dies_while_sending_is_left_out(before: int) -> None:
    """MPI fails the request for the next message once, and from then on calls it complete."""
    known, sizes = Known(), [Size] * before
    known.dead = [1]
    comm = SimpleNamespace(rank=0, Irecv=lambda memory, *where: sizes.pop()(memory) if sizes else Failed())
    gather = FaultTolerantAllGather(comm, (0, 1), ProgressEngine(None, comm, known), spin=False)
    assert gather.gather(b"mine") == [b"mine"]
