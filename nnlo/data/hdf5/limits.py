"""How many files and datasets a reader keeps open.

Opening a file is slow on a parallel file system, and an open file costs only a descriptor and half a MiB once its
metadata cache, which holds the chunk indexes, is emptied. An open dataset costs its chunk cache, and is quick to open
again.

A worker has these limits once for its training files, and once for its validation files.
"""

from __future__ import annotations

import math
import resource
from collections.abc import Collection, Iterable
from contextlib import suppress

import h5py

#: A reader may always keep this many files open, with their datasets.
LEAST_OPEN_FILES = 4
#: The most files that a reader keeps open.
OPEN_FILES = 128
#: The same for all readers of a process together, such as those of virtual ranks.
_FILES_IN_PROCESS = 512
#: The most bytes that a reader's open files take, with their chunk caches and metadata caches.
CACHE_BYTES = 80 << 20
#: The most bytes in its metadata caches, which is enough for the indexes of 20,000 chunks.
METADATA_BYTES = 8 << 20
#: What an open file takes with empty caches.
_FILE_BYTES = 524 << 10
#: HDF5 counts metadata by their size in the file. A node of a chunk index has 2 KiB or more there, and 20 in memory.
_METADATA_EXPANSION = 10
#: The smallest metadata cache that HDF5 accepts.
_LEAST_METADATA_BYTES = 1024
#: The size of a dataset's chunk cache in HDF5 2.0. Earlier versions have 1 MiB. A `ChunkDecoder` keeps as much.
DATASET_CACHE_BYTES = 8 << 20
_CACHE_TABLE_BYTES = 64 << 10
#: The most chunks in a chunk cache, and the bytes that HDF5 needs to keep track of each.
_CACHE_SLOTS = 8191
_CACHE_ENTRY_BYTES = 400


def can_open_another(own_files: int) -> bool:
    """Whether a reader may add to its open files. All of a process together take a quarter of its descriptors."""
    if own_files < LEAST_OPEN_FILES:
        return True
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    most_in_process = _FILES_IN_PROCESS
    if descriptors != resource.RLIM_INFINITY:
        most_in_process = min(most_in_process, descriptors // 4)
    return own_files < OPEN_FILES and int(h5py.h5f.get_obj_count(types=h5py.h5f.OBJ_FILE)) < most_in_process


def count_cache_bytes(handle: h5py.File, datasets: Iterable[h5py.Dataset]) -> int:
    """The most bytes that HDF5 keeps for these datasets. One that may keep other files open counts as a full cache."""
    nbytes = 0
    for dataset in set(datasets):
        if dataset.is_virtual or dataset.id.fileno != handle.id.fileno:
            nbytes += DATASET_CACHE_BYTES
        elif dataset.chunks:
            chunk_bytes = math.prod(dataset.chunks) * dataset.dtype.itemsize
            nbytes += min(dataset.nbytes + chunk_bytes + _CACHE_TABLE_BYTES, DATASET_CACHE_BYTES)
            chunks = min(dataset.nbytes, DATASET_CACHE_BYTES) // chunk_bytes
            nbytes += min(chunks, _CACHE_SLOTS) * _CACHE_ENTRY_BYTES
    return nbytes


def count_metadata_bytes(file: h5py.h5f.FileID) -> int:
    """The most bytes of memory that the present contents of a file's metadata cache take."""
    _, _, stored_bytes, _ = file.get_mdc_size()
    return int(stored_bytes) * _METADATA_EXPANSION


def empty_metadata_cache(file: h5py.h5f.FileID) -> None:
    """Free the chunk indexes of a file, which HDF5 keeps even after their datasets are closed."""
    usual = file.get_mdc_config()
    usual.set_initial_size = True
    least = file.get_mdc_config()
    least.set_initial_size = True
    least.initial_size = _LEAST_METADATA_BYTES
    least.min_size = _LEAST_METADATA_BYTES
    file.set_mdc_config(least)
    with suppress(OSError, RuntimeError):  # the next read of this file deals with an I/O error
        h5py.h5a.exists(file, b"any")  # HDF5 shrinks the cache only when it next looks something up
    file.set_mdc_config(usual)


def are_caches_too_large(files: int, chunks_by_file: Collection[int], metadata_by_file: Collection[int]) -> bool:
    """Whether a reader with so many open files has to close the datasets of one."""
    nbytes = files * _FILE_BYTES + sum(chunks_by_file) + sum(metadata_by_file)
    return len(chunks_by_file) > LEAST_OPEN_FILES and nbytes > CACHE_BYTES
