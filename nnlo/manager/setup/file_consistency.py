"""Checks that all hosts have the same data files, since only one host reads each file to count its samples."""

from __future__ import annotations

import hashlib
import os
import socket
from collections import Counter
from collections.abc import Sequence

from nnlo.comm.agreement import all_gather_object, raise_on_all
from nnlo.comm.base import Transport
from nnlo.errors import DataError
from nnlo.io_errors import stat_file


async def check_same_files(transport: Transport, files: Sequence[str], flag: str) -> None:
    """Raise DataError on every rank unless all ranks list files of the same names and sizes, in the same order.

    The folders may differ, as on local disks. `flag` names the option in the message.
    """
    names = [os.path.basename(file) for file in files]
    by_rank = await all_gather_object(transport, [len(files), _digest(names), socket.gethostname()])
    counts, _, hosts = zip(*by_rank, strict=True)
    odd_rank = next((rank for rank, entry in enumerate(by_rank) if entry[:2] != by_rank[0][:2]), None)
    if odd_rank is not None:
        ranks = transport.job_ranks
        fault = (
            f"rank {ranks[odd_rank]} has a list of {counts[odd_rank]} files, "
            f"which differs from the list of rank {ranks[0]}, which has {counts[0]}"
        )
        await raise_on_all(transport, DataError(f"{flag}: {fault}: give all hosts the same files in the same order"))
    if len(set(hosts)) > 1:
        await check_same_sizes(transport, hosts, files, flag)


async def check_same_sizes(transport: Transport, hosts: Sequence[str], files: Sequence[str], flag: str) -> None:
    """Raise DataError on every rank if a file has different sizes on two hosts; `hosts` has each rank's host.

    The ranks of a host divide the files among them, in the same way on every host.
    """
    host = hosts[transport.rank]
    shares = min(Counter(hosts).values())
    local_rank = hosts[: transport.rank].count(host)
    own_files = files[local_rank::shares] if local_rank < shares else []
    sizes = [_file_size(file) for file in own_files]
    local_ranks, digests = zip(*await all_gather_object(transport, [local_rank, _digest(sizes)]), strict=True)
    first = [local_ranks.index(number) for number in local_ranks]
    odd_rank = next((rank for rank, digest in enumerate(digests) if digest != digests[first[rank]]), None)
    if odd_rank is None:
        return
    other = first[odd_rank]
    other_sizes = (await all_gather_object(transport, sizes if transport.rank == other else None))[other]
    fault = None
    if transport.rank == odd_rank:
        file, own_size, size = next(row for row in zip(own_files, sizes, other_sizes, strict=True) if row[1] != row[2])
        fault = DataError(
            f"{flag}: {file} {_describe_size(own_size)} on {host}, and {_describe_size(size)} on {hosts[other]}: "
            "give all hosts the same files"
        )
    await raise_on_all(transport, fault)


def _digest(values: Sequence[object]) -> str:
    return hashlib.sha256("\0".join(map(str, values)).encode(errors="replace")).hexdigest()[:16]


def _file_size(file: str) -> int | None:
    """Return the file's size in bytes; None if it is missing, as when a user's `Data` class reads something else."""
    status = stat_file(file)
    return None if status is None else status.st_size


def _describe_size(size: int | None) -> str:
    return "is missing" if size is None else f"has {size:,} bytes"
