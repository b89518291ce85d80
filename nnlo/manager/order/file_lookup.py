"""Looks up the data files once on each host. On a parallel file system, each look-up is a request to one server."""

from __future__ import annotations

import hashlib
import os
import socket
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from nnlo.comm.agreement import all_gather_object, run_and_gather, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.index import find_real_paths
from nnlo.data.lists import FileList, MatchedFile, expand_source, resolve_files
from nnlo.data.stamps import Stamp, find_inode, make_stamp, read_stamp
from nnlo.errors import DataError
from nnlo.io_errors import stat_file


class FileStatus(NamedTuple):
    """What one look-up tells of a file. `identity` is the result of `identify_file`."""

    stamp: Stamp
    identity: Hashable
    real_path: str


async def share_file_list(transport: Transport, source: FileList, flag: str, is_needed: bool = True) -> list[str]:
    """`resolve_files` for all ranks. Raises DataError on all of them if it fails where the list `is_needed`."""

    def find(function: Callable[[FileList, str], list[str]]) -> list[str]:
        try:
            return function(source, flag)
        except DataError:
            if is_needed:
                raise
            return [str(source)]  # no list that rank 0 has, which then validates alone

    def look_up() -> list[tuple[str, bool]]:
        return [(file, isinstance(file, MatchedFile)) for file in find(resolve_files)]

    found = await _run_once_per_host(transport, partial(find, expand_source), look_up)
    return [MatchedFile(file) if is_matched else file for file, is_matched in found]


async def look_up_files(transport: Transport, paths: Sequence[str]) -> dict[str, FileStatus]:
    """The status of each file on this host. Every rank must call this."""

    def describe() -> object:
        # Containers of one host may have different copies at the same path.
        return paths, [read_stamp(path) for path in paths[:1]]

    def look_up() -> object:
        statuses = list(map(stat_file, paths))
        return list(map(make_stamp, statuses)), list(map(find_inode, statuses)), find_real_paths(paths)

    found = await _run_once_per_host(transport, describe, look_up)
    return {
        path: FileStatus(stamp, tuple(inode) if inode else path, real_path)
        for path, stamp, inode, real_path in zip(paths, *found, strict=True)
    }


async def _run_once_per_host(transport: Transport, describe: Callable[[], object], work: Callable[[], Any]) -> Any:
    """Run `work` on the first rank with this host, current folder and result of `describe`; returns its plain JSON."""
    folder = None
    with suppress(OSError):  # it may have been removed
        folder = os.getcwd()
    keys = await run_and_gather(transport, lambda: digest_value([socket.gethostname(), folder, describe()]))
    first = keys.index(keys[transport.rank])
    result = await run_on_all(transport, work if transport.rank == first else lambda: None)
    # Hosts with a common file system have the same result, which only one of them sends.
    digests = await all_gather_object(transport, digest_value(result))
    sender = digests.index(digests[first])
    return (await all_gather_object(transport, result if transport.rank == sender else None))[sender]


def digest_value(value: object) -> str:
    """A short text by which ranks can compare a plain value."""
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]
