"""Checks that all hosts have the same data files: each file is read on one of them to count its samples."""

from __future__ import annotations

import hashlib
import os
import socket
from collections import Counter
from collections.abc import Sequence

from nnlo.comm.agreement import all_gather_object, raise_on_all
from nnlo.comm.base import Transport
from nnlo.errors import DataError


async def same_files(transport: Transport, files: Sequence[str], flag: str) -> None:
    """Raises DataError on every rank unless all list files of the same names and sizes, in the same order.

    Their folders may differ, as those of local disks do.
    """
    names = [os.path.basename(file) for file in files]
    told = await all_gather_object(transport, [len(files), digest(names), socket.gethostname()])
    odd = next((rank for rank, one in enumerate(told) if one[:2] != told[0][:2]), None)
    if odd is not None:
        fault = f"rank {odd} has a list of {told[odd][0]} files, and not that of rank 0, which has {told[0][0]}"
        await raise_on_all(transport, DataError(f"{flag}: {fault}: give all hosts the same files in the same order"))
    hosts = [host for _, _, host in told]
    if len(set(hosts)) > 1:
        await same_sizes(transport, hosts, files, flag)


async def same_sizes(transport: Transport, hosts: Sequence[str], files: Sequence[str], flag: str) -> None:
    """Raises DataError on every rank unless all `hosts`, one for each rank, have the files in the same sizes.

    The ranks of a host share its files: each looks at the same ones as a rank of every other host.
    """
    host, shares = hosts[transport.rank], min(Counter(hosts).values())
    place = hosts[: transport.rank].count(host)
    own = files[place::shares] if place < shares else []
    sizes = [size_of(file) for file in own]
    told = await all_gather_object(transport, [place, digest(sizes)])
    first = {place: rank for rank, (place, _) in reversed(list(enumerate(told)))}
    odd = next((rank for rank, (place, found) in enumerate(told) if found != told[first[place]][1]), None)
    if odd is None:
        return
    other = first[told[odd][0]]
    there = (await all_gather_object(transport, sizes if transport.rank == other else None))[other]
    fault = None
    if transport.rank == odd:
        file, here, size = next(found for found in zip(own, sizes, there, strict=True) if found[1] != found[2])
        fault = DataError(
            f"{flag}: {file} {in_words(here)} on {host}, and {in_words(size)} on {hosts[other]}: give all hosts the "
            "same files"
        )
    await raise_on_all(transport, fault)


def digest(values: Sequence[object]) -> str:
    return hashlib.sha256("\0".join(map(str, values)).encode(errors="replace")).hexdigest()[:16]


def size_of(file: str) -> int | None:
    """The size in bytes; None if there is no such file, as where a user's class reads something else."""
    try:
        return os.path.getsize(file)
    except OSError:
        return None


def in_words(size: int | None) -> str:
    return "is missing" if size is None else f"has {size:,} bytes"
