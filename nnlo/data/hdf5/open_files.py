"""The HDF5 files and datasets that one reader keeps open, within the limits of `nnlo.data.hdf5.limits`."""

from __future__ import annotations

import os
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import h5py

from nnlo.data.hdf5 import limits
from nnlo.data.hdf5.files import OpenFile, OpenFileRegistry, describe_error, read_held_versions
from nnlo.data.hdf5.readers import READERS, FileIdentity, FileVersion
from nnlo.data.hdf5.selection import ArraySelection
from nnlo.data.schema import Schema, guard_file
from nnlo.errors import DataError


class OpenFiles:
    """The open files of one copy of an `H5Data`.

    Attributes:
        handles: The open files, from the least recently read on.
        selections: The open datasets of these files; kept for a while, so that HDF5 keeps decompressed chunks.
    """

    def __init__(self, shared: OpenFileRegistry | None = None) -> None:
        self._start(shared or OpenFileRegistry())

    def _start(self, shared: OpenFileRegistry) -> None:
        self.handles: OrderedDict[str, OpenFile] = OrderedDict()
        self.selections: dict[str, list[ArraySelection]] = {}
        self._versions: dict[str, dict[FileIdentity, FileVersion]] = {}  # of what each handle keeps open
        self._cache_bytes: dict[str, int] = {}  # of the selections, from the oldest on
        self._metadata_bytes: dict[str, int] = {}  # of the open files, from the least recently read on
        self._shared = shared
        self._pid = os.getpid()

    def make_sibling(self) -> OpenFiles:
        """The files of another copy: it has handles of its own, which `close_with_siblings` closes too."""
        if self._shared.is_closed:  # by the copy that an earlier job has read through
            self._shared = OpenFileRegistry()
        sibling = OpenFiles(self._shared)
        sibling._pid = self._pid  # after a fork, the registry is still the parent's
        return sibling

    @contextmanager
    def use(self, file: str, schema: Schema | None) -> Iterator[h5py.File]:
        """A context for reading a file, which is opened anew after an I/O error. Raises DataError."""
        with READERS.reading(self, file):
            try:
                handle = self._open(file)
                with guard_file(schema, file):
                    yield handle
                    self._limit_caches(file)
            except OSError as error:
                raise DataError(f"{file}: cannot be read: {describe_error(error)}") from None
            except (KeyError, RuntimeError, ValueError) as error:  # which h5py raises for broken metadata
                raise DataError(f"{file}: cannot be read: damaged ({error.args[0]})") from None
            finally:
                if self._shared.is_closed:
                    self.drop_handles()

    @contextmanager
    def use_layout(self, file: str, schema: Schema | None) -> Iterator[h5py.File]:
        """Like `use`, but leaves no dataset open, which would keep the chunks that other readers cache."""
        with self.use(file, schema) as handle:
            yield handle
            self._close_datasets(file)

    def keep_selections(self, file: str, handle: h5py.File, selections: list[ArraySelection]) -> None:
        """Keep the datasets of a file that is in use open."""
        self.selections[file] = selections
        datasets = self._list_datasets(file)
        held = [version for dataset in set(datasets) for version in read_held_versions(handle, dataset)]
        self._versions[file] |= {version.identity: version.settle() for version in held}
        self._cache_bytes[file] = limits.count_cache_bytes(handle, datasets)
        self._limit_caches(file)

    def drop_handles(self) -> None:
        """Close the files of this copy alone."""
        for file in list(self.handles):
            self._drop_handle(file)

    def drop_if_changed(self, file: str, schema: Schema | None) -> None:
        """Have the next read open a file anew if it has changed. In a job, which has a schema, that is an error."""
        if schema is not None or file not in self.handles:
            return
        with READERS.reading(self, file):
            if any(version.is_outdated() for version in self._versions.get(file, {}).values()):
                self._drop_handle(file)

    def drop_if_written(self, file: str) -> None:
        """Have the next read open a file anew if its handle misses writes; too slow for the reads of single rows."""
        handle = self.handles.get(file)
        if handle and handle.misses_writes():
            with READERS.reading(self, file):
                self._drop_handle(file)

    def drop_outdated(self, version: FileVersion, in_use: str | None) -> bool:
        """Close the handles that keep another version of a file open, except `in_use`; returns whether any did."""
        outdated = [
            file
            for file, held in self._versions.items()
            if version.identity in held and held[version.identity] != version and file != in_use
        ]
        for file in outdated:
            self._drop_handle(file)
        return bool(outdated)

    def close_with_siblings(self) -> None:
        """Close the files of all copies. This one opens them again when needed."""
        self._shared.close()
        self._shared = OpenFileRegistry()

    def _open(self, file: str) -> h5py.File:
        """The open file. HDF5 handles do not survive a fork, so each process opens its own. Raises DataError."""
        if self._pid != os.getpid():
            self._start(OpenFileRegistry())
        if file in self.handles and not self.handles[file]:  # closed by `close_with_siblings`
            self._forget(file).close()
        if file not in self.handles:
            if not limits.can_open_another(len(self.handles)):
                # It closes with its last reference. `close()` would visit the objects of all other open files.
                self._forget(next(iter(self.handles)))
            handle = self._shared.open(file)
            self.handles[file] = handle
            self._versions[file] = {handle.version.identity: handle.version}
        self.handles.move_to_end(file)
        return self.handles[file]

    def _list_datasets(self, file: str) -> list[h5py.Dataset]:
        return [array.dataset for selection in self.selections.get(file, ()) for array in selection.arrays]

    def _list_file_ids(self, file: str) -> list[h5py.h5f.FileID]:
        """A file, and the files that its datasets keep open because they are links. Empty if the file is closed."""
        handle = self.handles[file]
        if not handle:
            return []
        by_file = {dataset.id.fileno: dataset for dataset in self._list_datasets(file) if dataset}
        by_file.pop(handle.id.fileno, None)
        return [handle.id, *(h5py.h5i.get_file_id(dataset.id) for dataset in by_file.values())]

    def _limit_caches(self, file: str) -> None:
        """Count the metadata of a file that has just been read, and free the oldest caches that exceed the limits."""
        self._metadata_bytes.pop(file, None)
        self._metadata_bytes[file] = sum(map(limits.count_metadata_bytes, self._list_file_ids(file)))
        while sum(self._metadata_bytes.values()) > limits.METADATA_BYTES:
            oldest = next(iter(self._metadata_bytes))
            del self._metadata_bytes[oldest]
            for file_id in self._list_file_ids(oldest):
                limits.empty_metadata_cache(file_id)
        # The files that other copies keep open, such as the one that has inspected them, take memory too.
        files = max(len(self.handles), min(self._shared.count, limits.OPEN_FILES))
        while limits.are_caches_too_large(files, self._cache_bytes.values(), self._metadata_bytes.values()):
            self._close_datasets(next(iter(self._cache_bytes)))

    def _drop_handle(self, file: str) -> None:
        if file in self.handles:  # another thread may have closed it before this reader's turn
            with suppress(OSError, RuntimeError):  # closing a bad handle may fail too
                self._forget(file).close()

    def _forget(self, file: str) -> OpenFile:
        """Remove all that is kept of a file, and return its handle."""
        self._close_datasets(file)
        self._versions.pop(file, None)
        self._metadata_bytes.pop(file, None)
        return self.handles.pop(file)

    def _close_datasets(self, file: str) -> None:
        self.selections.pop(file, None)
        self._cache_bytes.pop(file, None)
