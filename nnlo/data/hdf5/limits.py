"""How many files and datasets a reader keeps open.

Opening a file is slow on a parallel file system, and an open file costs little but a descriptor. An open dataset costs
its chunk cache, and is quick to open again.
"""

from __future__ import annotations

import math
import resource
from collections.abc import Collection, Iterable

import h5py

#: A reader may always keep this many files open, with their datasets.
LEAST_OPEN_FILES = 4
#: The most files that a reader keeps open.
OPEN_FILES = 128
#: The same for all readers of a process together, such as those of virtual ranks.
_FILES_IN_PROCESS = 512
#: The most bytes in the chunk caches of a reader's open datasets.
CACHE_BYTES = 64 << 20
#: The size of a dataset's chunk cache in HDF5 2.0. Earlier versions have 1 MiB.
_DATASET_CACHE_BYTES = 8 << 20
_CACHE_TABLE_BYTES = 64 << 10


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
            nbytes += _DATASET_CACHE_BYTES
        elif dataset.chunks:
            chunk_bytes = math.prod(dataset.chunks) * dataset.dtype.itemsize
            nbytes += min(dataset.nbytes + chunk_bytes + _CACHE_TABLE_BYTES, _DATASET_CACHE_BYTES)
    return nbytes


def are_caches_too_large(bytes_by_file: Collection[int]) -> bool:
    """Whether a reader has to close the datasets of a file."""
    return len(bytes_by_file) > LEAST_OPEN_FILES and sum(bytes_by_file) > CACHE_BYTES
