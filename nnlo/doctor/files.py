"""Checks of the disks: file locks, HDF5 filters, and free space for the output."""

from __future__ import annotations

import errno
import fcntl
import importlib.util
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

from nnlo.doctor.verdict import FAIL, OK, WARN, Verdict
from nnlo.io_errors import fsync_descriptor

#: The free space that a run needs at least, in bytes.
MIN_FREE_BYTES = 100 << 20
#: The size of the file that is written as a test, in bytes.
TEST_FILE_BYTES = 1 << 20
#: How many files of a list are opened at most.
MAX_FILES = 20
#: Filters that HDF5 or h5py may include, and their identifiers.
BUILT_IN_FILTERS = {"gzip": 1, "shuffle": 2, "fletcher32": 3, "szip": 4, "lzf": 32000}
LOCKED_ERRNOS = (errno.EAGAIN, errno.EACCES, errno.EWOULDBLOCK)


def find_data_files(data: Path) -> list[str]:
    """The HDF5 files that --data names; none for its default, the current folder. Raises DataError."""
    from nnlo.data.lists import iterate_hdf5_files, read_list

    if os.path.isdir(data):
        return [] if data == Path() else list(iterate_hdf5_files(data))
    return [str(data)] if os.path.isfile(data) and data.suffix in (".h5", ".hdf5") else read_list(data, "--data")


def check_locks(data: Path) -> Verdict:
    """Whether file locks work in the data's folder, and whether another process has locked one of the files."""
    names = find_data_files(data)
    for name in names:
        if holder := _lock_holder(name):
            fix = "wait until that process has closed the file, or end it"
            return Verdict("file locks", FAIL, f"{name} is locked, open for writing in {holder}", fix)
    folder = data if os.path.isdir(data) else Path(names[0]).parent
    if error_text := _try_locking(folder):
        fix = "nnlo reads without locks; for other programs set HDF5_USE_FILE_LOCKING=FALSE"
        return Verdict("file locks", WARN, f"{folder}: {error_text}", fix)
    return Verdict("file locks", OK, f"they work in {folder.absolute()}" + (", and no file is locked" if names else ""))


def _lock_holder(name: str) -> str:
    """The process that holds an exclusive lock on the file; empty if none does, or the file cannot be opened."""
    with suppress(OSError), open(name, "rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            return _find_lock_holder(os.fstat(file.fileno())) if error.errno in LOCKED_ERRNOS else ""
    return ""


def _find_lock_holder(file: os.stat_result) -> str:
    """The process that has locked the file, from /proc/locks: '1: FLOCK ADVISORY WRITE 4711 08:01:1234 0 EOF'."""
    with suppress(OSError):
        for line in Path("/proc/locks").read_text().splitlines():
            words = line.split()
            if words[5:6] and words[5].rpartition(":")[2] == str(file.st_ino) and int(words[4]) > 0:
                return f"process {words[4]}"
    return "another process, perhaps of another host"


def _try_locking(folder: Path) -> str:
    """The error when a new file in that folder is locked; empty if it works, or no file can be written there."""
    import h5py

    try:
        with tempfile.NamedTemporaryFile(dir=folder, suffix=".h5") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            fcntl.flock(file, fcntl.LOCK_UN)
            h5py.File(file.name, "w", locking=True).close()
    except PermissionError:
        return ""
    except OSError as error:
        return "" if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EROFS) else f"no locks there ({error})"
    return ""


def check_filters(data: Path) -> Verdict:
    """Whether the HDF5 filters that the files need are installed; without files, lists those that are."""
    import h5py

    from nnlo.data.hdf5.files import find_missing_filter, list_filters, open_file

    names = find_data_files(data)
    known = {number: label for label, number in BUILT_IN_FILTERS.items()}
    needed = set[str]()
    datasets: list[h5py.Dataset] = []
    for name in names[:MAX_FILES]:
        datasets.clear()
        with open_file(name) as file:
            file.visititems(lambda _, item: datasets.append(item) if isinstance(item, h5py.Dataset) else None)
            for dataset in datasets:
                if missing := find_missing_filter(dataset):
                    return Verdict("HDF5 filters", FAIL, f"{name}: {missing[0]}", missing[1])
                filters = list_filters(dataset)
                needed |= {known.get(code) or word.decode(errors="replace") for code, _, _, word in filters}
    if names:
        opened = f"{min(len(names), MAX_FILES)} of {len(names)} files"
        return Verdict("HDF5 filters", OK, f"all that {opened} need: {', '.join(sorted(needed)) or 'none'}")
    available = [name for name, number in BUILT_IN_FILTERS.items() if h5py.h5z.filter_avail(number)]
    has_plugin = importlib.util.find_spec("hdf5plugin")
    more = " and those of hdf5plugin" if has_plugin else "; more come with pip install hdf5plugin"
    return Verdict("HDF5 filters", OK, ", ".join(available) + more)


def check_free_space(output: Path) -> Verdict:
    """Whether the output folder is writable and has enough free space for a run with checkpoints."""
    existing = next(path for path in (output, *output.absolute().parents) if path.exists())
    fix = "name a folder with room in --output, or make some"
    try:
        with tempfile.NamedTemporaryFile(dir=existing) as file:
            file.write(bytes(TEST_FILE_BYTES))
            file.flush()
            fsync_descriptor(file.fileno())
    except OSError as error:
        return Verdict("free space", FAIL, f"{output} cannot be written into ({error.strerror})", fix)
    free = shutil.disk_usage(existing).free
    output = output.absolute()
    size = f"{free / 2**30:.1f} GiB" if free >= 2**30 else f"{free >> 20} MiB"
    if free < MIN_FREE_BYTES:
        return Verdict("free space", FAIL, f"{output} has {size} free, less than {MIN_FREE_BYTES >> 20} MiB", fix)
    return Verdict("free space", OK, f"{output} has {size} free")
