"""Opening HDF5 files, finding the filters that they need, and short texts for their errors."""

from __future__ import annotations

import fcntl
import importlib
import math
import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import h5py

from nnlo.data.hdf5.netcdf import (
    HIDDEN_PREFIX,
    NETCDF3_FAULT,
    Packing,
    hide_name,
    is_dimension,
    is_netcdf3,
    read_packing,
)
from nnlo.data.hdf5.readers import READERS, FileVersion, read_version
from nnlo.data.hdf5.regions import find_unlimited_axis
from nnlo.errors import DataError
from nnlo.io_errors import find_io_error, is_file, raise_if_io_error, stat_file

#: The most names listed in the error for a missing dataset.
LISTED_NAMES = 20
#: A dataset's filter as HDF5 describes it: number, flags, settings and name.
Filter = tuple[int, int, tuple[int, ...], bytes]
_LFS_START = b"version https://git-lfs"
_LFS_FAULT = "not an HDF5 file, but a pointer of Git LFS (fetch it by 'git lfs pull')"
_NOT_FOUND = "is not there or cannot be read (--cache-data copies only the files of the list)"


def check_filters(file: str, dataset: h5py.Dataset) -> None:
    """Raises DataError if a filter that the dataset needs, such as a compression, is not installed."""
    if missing := find_missing_filter(dataset):
        raise DataError(f"{file}: {': '.join(missing)}")


def check_shape(file: str, dataset: h5py.Dataset) -> None:
    """Raises DataError if a contiguous dataset has more elements than bytes. HDF5 1.14.2 would try to read them all."""
    if dataset.chunks is None and 0 < dataset.id.get_storage_size() < math.prod(dataset.shape or ()):
        raise DataError(f"{file}: cannot be read: damaged (a dataset is smaller than its shape {dataset.shape})")


def find_missing_filter(dataset: h5py.Dataset) -> tuple[str, str] | None:
    """The first missing filter of a dataset, and the fix; None if all are there. Loads hdf5plugin only if needed."""
    for code, _, _, name in list_filters(dataset):
        if h5py.h5z.filter_avail(code):
            continue
        try:
            importlib.import_module("hdf5plugin")  # registers its filters with HDF5, and takes a moment
            fix = "name the folder of its plugin in HDF5_PLUGIN_PATH"
        except ImportError:
            fix = "pip install hdf5plugin"
        if not h5py.h5z.filter_avail(code):
            what = f"'{dataset.name.lstrip('/')}' needs the HDF5 filter {code} ({name.decode(errors='replace')})"
            return what, fix
    return None


def check_sources(file: str, dataset: h5py.Dataset, is_unpacked: bool) -> None:
    """Raises DataError if a virtual dataset lacks a source, or `is_unpacked` and has one that is packed otherwise."""
    for source, path, name in find_sources(dataset):
        if is_pattern(source):
            continue
        what = f"{file}: '{dataset.name.lstrip('/')}' has samples in {source.file_name} ('{name}')"
        try:
            if path is None:
                raise KeyError(name)
            packing = _check_source(path, name, FileVersion.of(path, os.stat(path)), is_unpacked)
        except KeyError:
            raise DataError(f"{what}, which {_NOT_FOUND}") from None
        if packing is not None and packing != read_packing(file, dataset):
            raise DataError(f"{what}, with a scale_factor, add_offset or missing values of its own: list the sources")


@cache
def _check_source(file: str, name: str, version: FileVersion, is_unpacked: bool) -> Packing | None:
    """The packing of a source, once for each `version` of the file. Raises KeyError if the file lacks it."""
    with open_file(file) as handle:
        check_filters(file, handle[name])
        check_sources(file, handle[name], is_unpacked)
        return read_packing(file, handle[name]) if is_unpacked else None


class VirtualMapping(NamedTuple):
    """The selection `src_space` of a source, which fills the selection `vspace` of a virtual dataset."""

    vspace: Any
    file_name: str
    dset_name: str
    src_space: Any


def iterate_mappings(dataset: h5py.Dataset) -> Iterator[VirtualMapping]:
    """Like `virtual_sources()`, but one at a time. Keep none: to close any file, h5py visits every live selection."""
    properties = dataset.id.get_create_plist()
    for number in range(properties.get_virtual_count()):
        yield VirtualMapping(
            properties.get_virtual_vspace(number),
            properties.get_virtual_filename(number),
            properties.get_virtual_dsetname(number),
            properties.get_virtual_srcspace(number),
        )


def find_sources(dataset: h5py.Dataset) -> Iterator[tuple[VirtualMapping, str | None, str]]:
    """Each source of a virtual dataset, the path at which HDF5 finds its file (else None), and its dataset's name."""
    if dataset.is_virtual:
        for source in iterate_mappings(dataset):
            path = None if is_pattern(source) else find_source_file(dataset, source.file_name.replace("%%", "%"))
            yield source, path, source.dset_name.replace("%%", "%").lstrip("/")


def find_source_file(dataset: h5py.Dataset, name: str) -> str | None:
    """The path at which HDF5 finds the file of a virtual dataset's source; None if there is no such file."""
    own_file: str = dataset.file.filename
    if name == ".":
        return own_file if is_file(own_file) else None
    if os.path.isabs(name):
        if is_file(name):
            return name
        name = os.path.basename(name)
    prefixes = os.environ.get("HDF5_VDS_PREFIX", "").split(os.pathsep)
    prefixes.append(os.fsdecode(dataset.id.get_access_plist().get_virtual_prefix()))  # with ${ORIGIN} replaced
    real_folder = os.path.dirname(os.path.realpath(own_file))
    folders = [*filter(None, prefixes), os.path.dirname(own_file), os.curdir, real_folder]  # in HDF5's order
    return next(filter(is_file, (os.path.join(folder, name) for folder in folders)), None)


def is_pattern(source: VirtualMapping) -> bool:
    """Whether a source stands for any number of datasets, of which HDF5 takes as many as there are."""
    return any("%b" in name.replace("%%", "") for name in (source.file_name, source.dset_name))


def read_held_versions(holder: h5py.Group, member: h5py.HLObject) -> list[FileVersion]:
    """Look up the files other than that of `holder` whose state HDF5 remembers while a member is open.

    These are the target of a link, and the sources with which a virtual dataset grows. For a pattern, the folder stands
    for the sources that are yet to come. All other sources are opened anew for each read.
    """
    paths: list[str | None] = []
    if member.id.fileno != holder.id.fileno:
        paths.append(member.file.filename)
    if isinstance(member, h5py.Dataset) and member.is_virtual:
        for source in iterate_mappings(member):
            if is_pattern(source):
                pattern = os.path.join(os.path.dirname(member.file.filename), source.file_name)
                paths.append(os.path.dirname(pattern) or os.curdir)
            elif find_unlimited_axis(source.vspace) is not None:
                paths.append(find_source_file(member, source.file_name.replace("%%", "%")))
    return [version for path in paths if path and (version := read_version(path))]


def _unmask_io_error(error: KeyError) -> None:
    """h5py raises KeyError also for a member that it cannot read, which would then count as missing."""
    if found := find_io_error(error):
        raise found from error


def _get_variable(group: h5py.Group, name: str) -> Any:
    """`group[name]`, but the netCDF4 variable of that name in the place of a dimension. Raises KeyError."""
    member = group[name]
    return group[hide_name(name)] if is_dimension(member) else member


def _get_current_variable(group: h5py.Group, name: str) -> Any:
    """Like `_get_variable`, but as the member is now, also if HDF5 opens further files for it. Raises KeyError."""
    member = _get_variable(group, name)
    dropped = [READERS.drop_outdated(version) for version in read_held_versions(group, member)]
    if not any(dropped):
        return member
    del member  # the last handle with the old caches
    return _get_variable(group, name)


def find_member(group: h5py.Group, name: str) -> Any:
    """Like `group.get(name)`, but an I/O error raises OSError, and names are those of netCDF4's variables."""
    try:
        return _get_variable(group, name)
    except KeyError as error:
        _unmask_io_error(error)
        return None


def list_names(group: h5py.Group) -> list[str]:
    """List a group's members; in a netCDF4 file, its variables by their own names, and none of its dimensions."""
    names = [name for name in group if not name.startswith(HIDDEN_PREFIX)]
    return [name for name in names if not _is_only_dimension(group, name)]


def _is_only_dimension(group: h5py.Group, name: str) -> bool:
    try:
        return is_dimension(group[name]) and hide_name(name) not in group
    except KeyError as error:
        _unmask_io_error(error)
        return False


def open_member(file: str, group: h5py.Group, name: str) -> h5py.HLObject:
    """Like `find_member`. Raises DataError for a link to another file that cannot be followed, or for a dimension."""
    try:
        return _get_current_variable(group, name)
    except KeyError as error:
        _unmask_io_error(error)
        if _is_only_dimension(group, name):
            variables = ", ".join(list_names(group[name].parent)[:LISTED_NAMES])
            raise DataError(f"{file}: '{name}' is a netCDF dimension: name a variable ({variables})") from None
        link = group.get(name, getlink=True)
        if isinstance(link, h5py.ExternalLink):
            target = os.path.join(os.path.dirname(group.file.filename), link.filename)
            if is_file(target):  # HDF5 does not tell why it could not open the file, but a direct attempt does
                with suppress(KeyError), open_file(target):
                    return group[name]
            raise DataError(f"{file}: '{name}' is a link to {link.filename}, which {_NOT_FOUND}") from None
        raise


def list_filters(dataset: h5py.Dataset) -> list[Filter]:
    """The filters of a dataset, such as its compression."""
    properties = dataset.id.get_create_plist()
    return [properties.get_filter(i) for i in range(properties.get_nfilters())]


class OpenFile(h5py.File):  # type: ignore[misc]
    """A handle of `open_file`.

    Attributes:
        version: The state of the file when it was opened.
        is_shared: Whether the script had it open for writing then.
    """

    version: FileVersion
    is_shared: bool

    def misses_writes(self) -> bool:
        """Whether the script has opened the file for writing since, so that its rows may not be on disk yet."""
        return not self.is_shared and _is_open_for_writing(self.version)


def open_file(file: str) -> OpenFile:
    """Open a file as it is now, read-only and without locks, which network file systems may lack. Raises DataError.

    HDF5 demands the same locking of all handles that a process has of a file, but only among those of one driver. So
    nnlo takes the log driver, which without flags reads as the default one does. A file that the script has open for
    writing is shared with the script instead, since its rows may not be on disk yet.
    """
    status = stat_file(file)
    if status is None or not stat.S_ISREG(status.st_mode):
        raise DataError(f"{file}: {'is a folder' if os.path.isdir(file) else 'no such file'}")
    version = FileVersion.of(file, status)
    READERS.drop_outdated(version)
    version = version.settle()
    is_shared = _is_open_for_writing(version)
    try:
        handle = _open_handle(file, is_shared)
    except OSError as error:
        fault = NETCDF3_FAULT if is_netcdf3(file) else _LFS_FAULT if _is_lfs_pointer(file) else describe_error(error)
        raise DataError(f"{file}: cannot be read: {fault}") from None
    handle.version = version
    handle.is_shared = is_shared
    return handle


def _is_lfs_pointer(file: str) -> bool:
    with suppress(OSError), open(file, "rb") as stream:
        return stream.read(len(_LFS_START)) == _LFS_START
    return False


def _open_handle(file: str, is_shared: bool) -> OpenFile:
    access = h5py.h5p.create(h5py.h5p.FILE_ACCESS)
    access.set_file_locking(False, ignore_when_disabled=False)
    access.set_sieve_buf_size(0)  # see `guard_shared_buffer`
    if not is_shared:
        access.set_fapl_log(b"", 0, 0)
    try:
        return OpenFile(h5py.h5f.open(os.fsencode(file), h5py.h5f.ACC_RDONLY, access))
    except OSError as error:
        if "locking flag" not in str(error):
            raise
        return OpenFile(file, "r")


def _is_open_for_writing(version: FileVersion) -> bool:
    """Whether a descriptor of this process may write to the file. Asking h5py for its handles takes far longer."""
    descriptors: list[str] = []
    with suppress(OSError):  # a system without this folder
        descriptors = os.listdir("/dev/fd")
    for descriptor in map(int, descriptors):
        try:
            if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_RDWR:
                status = os.fstat(descriptor)
                if (status.st_dev, status.st_ino) == version.identity:
                    return True
        except OSError:  # it was closed meanwhile
            continue
    return False


@contextmanager
def guard_shared_buffer(dataset: h5py.Dataset) -> Iterator[None]:
    """A context for reading a dataset, which raises FileSystemError for an I/O error if the script shares its handle.

    After a failed read, HDF5's sieve buffer gives other rows to all handles of a dataset. `open_file` turns that
    buffer off, but the first handle of a file decides.
    """
    try:
        yield
    except OSError as error:
        if dataset.file.id.get_access_plist().get_sieve_buf_size():
            raise_if_io_error(dataset.file.filename, error)
        raise


class OpenFileRegistry:
    """The open files of an `H5Data` and its copies, some of which may be read by other threads.

    Attributes:
        is_closed: Whether the files have been closed; a copy that still reads has to close at once what it opens.
        count: How many different files were open when the last one was opened.
    """

    def __init__(self) -> None:
        self.is_closed = False
        self.count = 0
        self._files: WeakValueDictionary[tuple[str, int], OpenFile] = WeakValueDictionary()

    def open(self, file: str) -> OpenFile:
        handle = open_file(file)
        self._files[file, id(handle)] = handle
        self.count = len({reference.key[0] for reference in self._files.valuerefs()})
        return handle

    def close(self) -> None:
        self.is_closed = True
        for reference in self._files.valuerefs():
            if handle := reference():
                handle.close()


def describe_error(error: OSError) -> str:
    """h5py's error message, shortened."""
    message = str(error).splitlines()[0]
    if "truncated" in message or "eof =" in message:
        return "truncated"
    if "signature" in message:
        return "not an HDF5 file"
    return os.strerror(error.errno) if error.errno else message


def describe_names(handle: h5py.File) -> str:
    """The names of a file's datasets and groups, as text."""
    names: list[Any] = []
    handle.visit(names.append)
    stores = tuple(f"{name}/" for name in names if name.count("/") == 0 and "pandas_type" in handle[name].attrs)
    names = [name for name in {*names, *handle} if not name.startswith(stores)]  # `visit` leaves out links
    names = [name for name in names if HIDDEN_PREFIX not in name and not _is_only_dimension(handle, name)]
    return join_names(sorted(names)) or "none"


def join_names(names: Sequence[str], separator: str = ", ") -> str:
    """The first `LISTED_NAMES` names, and the number of the others."""
    more = f" and {len(names) - LISTED_NAMES} more" if len(names) > LISTED_NAMES else ""
    return separator.join(names[:LISTED_NAMES]) + more
