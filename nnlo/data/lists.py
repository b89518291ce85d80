"""The data files that a user names: by a list file, an HDF5 file, a folder, a glob, or several of them."""

from __future__ import annotations

import glob
import os
import re
import unicodedata
from collections.abc import Iterable, Iterator
from contextlib import suppress
from hashlib import blake2b
from itertools import chain
from pathlib import Path
from typing import TypeAlias

from nnlo.data.hdf5.netcdf import NETCDF3_FAULT, is_netcdf3
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import is_file, retry_io, stat_file
from nnlo.logs import warn_once
from nnlo.options import split_paths
from nnlo.text.decoding import MAX_LIST_BYTES, TextError, expand_path, read_text

#: The path of a list file, an HDF5 file or a folder; a glob; or the paths of the data files themselves.
FileList: TypeAlias = "str | Path | Iterable[str | Path] | None"
#: How many bytes at each end of a file are compared.
_COMPARED_BYTES = 1 << 16

_HDF5_SIGNATURE = b"\x89HDF\r\n\x1a\n"
_HDF5_SUFFIXES = (".h5", ".hdf5")
_WILDCARD = re.compile(r"[*?\[]")
_FIX = "give an HDF5 file, a folder, a glob or a file with one path per line"


class MatchedFile(str):
    """The path of a file that a folder or a glob has supplied, and that the user has not named itself."""


def read_list_lines(path: str | Path) -> list[str]:
    """The paths in a list file, as written there; blank lines and lines that begin with # are skipped.

    Raises TextError.
    """
    lines = [line.strip() for line in read_text(path, MAX_LIST_BYTES).split("\n")]
    return [line for line in lines if line and not line.startswith("#")]


def read_list(path: str | Path, flag: str) -> list[str]:
    """Find the data files that the value of a flag such as --train-data names.

    `path` is a list file, an HDF5 file, a folder or a glob; or data files, folders and globs with commas between them.
    The files of a list come in its order, and those of a folder or glob sorted by name.

    Raises:
        DataError: If there are none, a list cannot be read, or a variable is not set.
    """
    return list(_iterate_files(path, flag))


def find_first_file(source: FileList, flag: str) -> str:
    """The first of `resolve_files`, without looking up the others. Raises DataError, or IndexError if there is none."""
    if isinstance(source, (str, Path)):
        return next(_iterate_files(source, flag))
    return resolve_files(source, flag)[0]


def _iterate_files(path: str | Path, flag: str) -> Iterator[str]:
    try:
        name = os.path.expanduser(path)
        parts = [name] if _exists(name) else split_paths(name) or [name]
        parts = [expand_path(part) for part in parts]
        if len(parts) == 1 and _is_list(parts[0]):
            files = (file for line in read_list_lines(parts[0]) for file in _resolve_line(line, Path(parts[0])))
            yield from _require_any(files, "the list is empty: write one path per line")
            return
        seen: set[str] = set()
        for file in chain.from_iterable(map(_find_files, parts)):
            if file not in seen:
                seen.add(file)
                yield file
    except (TextError, OptionsError) as error:
        shown = path if len(str(path)) <= 500 else f"{str(path)[:500]}..."  # a shell may expand a glob to thousands
        raise DataError(f"{flag} {shown}: {error.describe(_FIX) if isinstance(error, TextError) else error}") from None


def _is_list(name: str) -> bool:
    if not _exists(name):
        return not _WILDCARD.search(name)
    is_named_as_data = name.lower().endswith((*_HDF5_SUFFIXES, ".nc"))  # whose text would be taken for names of files
    return not (is_named_as_data or os.path.isdir(name) or _is_hdf5(name) or is_netcdf3(name))


def _is_hdf5(name: str) -> bool:
    """Whether the file has HDF5's signature at its start, or after a user block of 512, 1024, ... bytes.

    HDF5 itself is not asked, because it may take a lock. A pipe is not touched, because it can be read only once.
    """
    with suppress(OSError):
        return is_file(name) and retry_io(name, lambda: _has_signature(name))
    return False


def _has_signature(name: str) -> bool:
    with open(name, "rb", buffering=0) as file:
        offset = 0
        while head := os.pread(file.fileno(), len(_HDF5_SIGNATURE), offset):
            if head == _HDF5_SIGNATURE:
                return True
            offset = max(512, 2 * offset)
    return False


def iterate_hdf5_files(folder: str | Path) -> Iterator[str]:
    """Yield the HDF5 files directly in a folder, sorted, without hidden ones.

    A file named .h5 or .hdf5 counts even if it is damaged, so that it is reported and not left out. So do netCDF3
    files if there are no others; otherwise they are left out with a warning.
    """
    has_hdf5 = False
    netcdf3 = []
    for name in _list_folder(folder):
        path = os.path.join(folder, name)
        if name.startswith(".") or os.path.isdir(path):
            continue
        if path.lower().endswith(_HDF5_SUFFIXES) or _is_hdf5(path):
            has_hdf5 = True
            yield MatchedFile(path)
        elif is_netcdf3(path):
            netcdf3.append(path)
    if not has_hdf5:
        yield from netcdf3
    elif netcdf3:
        others = f" and {len(netcdf3) - 1} more" if netcdf3[1:] else ""
        warn_once(f"{netcdf3[0]}{others}: left out as {NETCDF3_FAULT}")


def _list_folder(folder: str | Path) -> list[str]:
    """The sorted names in a folder; empty if there is no such folder. Raises FileSystemError."""
    with suppress(OSError):
        return sorted(retry_io(folder, lambda: os.listdir(folder)))
    return []


def _exists(path: str | Path) -> bool:
    """Whether there is a file, a folder or a link of this name. Raises FileSystemError."""
    return stat_file(path) is not None or os.path.islink(path)


def _find_files(name: str) -> Iterator[str]:
    """The data files that a file, a folder or a glob stands for. Raises OptionsError if there are none."""
    matches = _match(name, Path())
    if not matches:
        raise OptionsError(f"no file matches {name!r}: {_FIX}")
    files = (file for match in matches for file in (iterate_hdf5_files(match) if os.path.isdir(match) else [match]))
    return _require_any(files, f"no HDF5 file in {name!r}: for files in subfolders, give '{Path(name)}/**/*.h5'")


def _require_any(files: Iterator[str], fault: str) -> Iterator[str]:
    """The same files. Raises OptionsError with `fault` if there are none."""
    first = next(files, None)
    if first is None:
        raise OptionsError(fault)
    return chain([first], files)


def _match(pattern: str, folder: Path) -> list[str]:
    """The file of exactly that name in `folder`, or else the sorted matches of the glob."""
    if _exists(folder / pattern):
        return [str(folder / pattern)]
    if not _WILDCARD.search(pattern):
        return []
    if not _list_folder(folder / os.path.dirname(_WILDCARD.split(pattern)[0])):  # glob would hide an I/O error
        return []
    return sorted({MatchedFile(folder / name) for name in glob.glob(pattern, root_dir=folder, recursive=True)})


def _resolve_line(line: str, list_path: Path) -> list[str]:
    """The files that a line of a list stands for, relative to the list's folder or else to the current one.

    A line that matches nothing is passed on: it may be an address for --copy-command, or a name for a user's `Data`.
    """
    tried = {""}
    for name in _spellings(line):
        if name in tried:
            continue
        tried.add(name)
        if stat_file(list_path.parent / name):
            return [str(list_path.parent / name)]
        if _exists(name):
            return [name]
    name = _expand_line(line)
    if not name:  # an empty cell of a spreadsheet
        return []
    for folder in (list_path.parent, Path()):
        if matches := [match for match in _match(name.replace("\\", "/"), folder) if Path(match) != list_path]:
            return matches
    return [name]


def _spellings(line: str) -> Iterator[str]:
    """Yield the names that a line may mean, the literal one first. Variables are looked up only if it is needed."""
    yield os.path.expanduser(line)
    yield _unquote(line)
    name = _expand_line(line)
    yield name
    for form in ("NFC", "NFD"):  # macOS and Linux spell accents differently
        yield unicodedata.normalize(form, name)


def _unquote(line: str) -> str:
    """The path without its quotes, and without the empty cells that a spreadsheet writes after it."""
    line = "" if line in ("sep=,", "sep=;") else line.rstrip(",;")
    for quote in "\"'":
        if len(line) > 1 and line.startswith(quote) and line.endswith(quote):
            return line[1:-1].replace(2 * quote, quote)
    return line


def _expand_line(line: str) -> str:
    name = _unquote(line)
    try:
        return expand_path(name)
    except OptionsError:
        if "://" in name:  # an address, which cannot be looked for, may really hold a $
            return name
        raise


def summarize_files(source: FileList, flag: str) -> str:
    """The number of the files and a hash of their names, sizes and ends, wherever they lie: "8 files, 3f2a9c01"."""
    files = [Path(name) for name in resolve_files(source, flag)]
    # Stored searches have the hash of the `repr` of a list, which is too large to build at once.
    digest = blake2b(b"[", digest_size=4)
    for number, file in enumerate(files):
        part: tuple[object, ...] = (file.name,)
        if file.is_file():  # its first and last bytes tell it from others of that size
            size = file.stat().st_size
            with file.open("rb") as handle:
                head = handle.read(_COMPARED_BYTES)
                handle.seek(max(0, size - _COMPARED_BYTES))
                part += (size, head, handle.read(_COMPARED_BYTES))
        separator = ", " if number else ""
        digest.update(f"{separator}{part!r}".encode())
    digest.update(b"]")
    return f"{len(files)} files, {digest.hexdigest()}"


def materialize(source: FileList) -> FileList:
    """`source` in a form that can be read more than once, unlike an iterator such as that of `Path.glob`."""
    return list(source) if isinstance(source, Iterator) else source


def expand_source(source: FileList, flag: str) -> list[str]:
    """The names in `source` and in its list file, with this process's variables. No listed file is looked up.

    Processes with the same result, file system and current folder get the same files from `resolve_files`.
    """
    if not isinstance(source, (str, Path)):
        return resolve_files(source, flag)
    names = [os.path.expandvars(os.path.expanduser(source))]
    with suppress(TextError):  # which `resolve_files` reports
        if is_file(names[0]) and _is_list(names[0]):
            names += map(os.path.expandvars, read_list_lines(names[0]))
    return [os.path.expanduser("~"), *names]


def resolve_files(source: FileList, flag: str) -> list[str]:
    """The paths that `source` holds, with globs expanded, or those that it names (`read_list`). Raises DataError."""
    if source is None:
        return []
    if isinstance(source, (str, Path)):
        return read_list(source, flag)
    try:
        names = [os.fspath(name) for name in source]
    except TypeError:
        raise DataError(f"{flag} takes the path of a list or a list of paths, not {type(source).__name__}") from None
    files = []
    for name in names:
        is_glob = _WILDCARD.search(name) and not _exists(name)
        files += (_match(name, Path()) or [name]) if is_glob else [name]
    return files
