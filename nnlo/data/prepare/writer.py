"""Writes samples as HDF5 files ("pieces") with file lists, so that a data set is either complete or not there.

    FOLDER/train_NAME.list, FOLDER/test_NAME.list     one piece a line: NAME/train_000.h5
    FOLDER/NAME/train_000.h5, ..., FOLDER/NAME/test_000.h5, ...

Everything is written to a temporary folder and moved into place file by file, the lists last. So both lists
exist only if all pieces are complete.

At the first use of a set, all ranks of a job write it at once, and the first to finish begins to read it. The others
must not remove or replace its files then. They need no lock for that, which not every shared file system has.
"""

from __future__ import annotations

import filecmp
import itertools
import os
import re
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import h5py
import numpy as np
from numpy.typing import NDArray

from nnlo.data.cache import RunFolder, remove_stale_folders
from nnlo.data.prepare.home import list_paths, prepared
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import fsync_path

_PIECE_NAME = re.compile(r"(train|test)_\d{3,}\.h5")
#: The most samples that are converted at a time.
_BLOCK_SAMPLES = 1024


class Samples(Protocol):
    """Samples that can be converted to arrays a range at a time."""

    def __len__(self) -> int: ...

    def arrays(self, start: int, stop: int) -> Mapping[str, NDArray[Any]]:
        """Samples [start, stop) as arrays, by the name of their HDF5 dataset; the samples are along axis 0."""
        ...


class Split(NamedTuple):
    """The training samples and the test samples."""

    train: Samples
    test: Samples


@dataclass(frozen=True)
class Images:
    """Images and their classes, converted a range at a time to save memory.

    `pixels` is (N, H, W, C), uint8 in 0..255 or float32 in 0..1; `labels` is (N,), integers below `classes`.
    """

    pixels: NDArray[Any]
    labels: NDArray[Any]
    classes: int

    def __len__(self) -> int:
        return len(self.labels)

    def arrays(self, start: int, stop: int) -> dict[str, NDArray[Any]]:
        """`features` float32 (n, H, W, C) in 0..1 and `labels` float32 one-hot (n, classes)."""
        pixels = self.pixels[start:stop]
        scale = 255 if pixels.dtype == np.uint8 else 1
        one_hot = np.eye(self.classes, dtype=np.float32)[self.labels[start:stop]]
        return {"features": pixels.astype(np.float32) / scale, "labels": one_hot}


@dataclass(frozen=True)
class ConcatenatedSamples:
    """Several parts with samples of the same form, concatenated without copying all of them at once.

    `class_names`, if any, are written to every piece as the dataset of that name.
    """

    parts: tuple[Samples, ...]
    class_names: tuple[str, ...] = ()

    def __len__(self) -> int:
        return sum(len(part) for part in self.parts)

    def arrays(self, start: int, stop: int) -> dict[str, NDArray[Any]]:
        """Samples [start, stop), concatenated from the parts that hold them."""
        ends = list(itertools.accumulate(len(part) for part in self.parts))
        slices = [
            part.arrays(max(start - end + len(part), 0), min(stop - end + len(part), len(part)))
            for part, end in zip(self.parts, ends, strict=True)
            if start < end and stop > end - len(part)
        ]
        return {name: np.concatenate([arrays[name] for arrays in slices]) for name in slices[0]}


def write_data_set(name: str, folder: Path, split: Split, pieces: tuple[int, int], *, overwrite: bool = False) -> None:
    """Write `split` as data set `name` under `folder`, in `pieces` = (training, test) files of nearly equal size.

    A complete set that another process has written there in the meantime is kept, unless `overwrite`.
    Raises OptionsError for numbers of pieces that do not fit the samples, DataError where `folder` cannot be written.
    """
    for part, samples, count in zip(Split._fields, split, pieces, strict=True):
        if not 1 <= count <= len(samples):
            raise OptionsError(f"--{part}-pieces must be from 1 to the {len(samples)} samples there are, not {count}")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        remove_stale_folders(folder, f".{name}-")
        scratch = RunFolder(Path(tempfile.mkdtemp(prefix=f".{name}-", dir=folder)))
        try:
            for part, samples, count in zip(Split._fields, split, pieces, strict=True):
                write_part(name, part, scratch.path, samples, count)
            if overwrite or prepared(name, folder) is None:
                publish(name, scratch.path, folder, overwrite)
        finally:
            scratch.remove()
    except (OSError, RuntimeError) as error:  # HDF5 reports a full disk as either
        reason = " ".join(str(error).split())
        raise DataError(
            f"{folder}: cannot write '{name}' ({reason}): make room, or name another folder (--dest, or NNLO_DATA)"
        ) from None


def write_part(name: str, part: str, scratch: Path, samples: Samples, count: int) -> None:
    """Write `samples` in `count` pieces to `scratch`, with the list that names them by their final paths."""
    bounds = [len(samples) * i // count for i in range(count + 1)]
    names = [f"{part}_{i:03d}.h5" for i in range(count)]
    for piece, (start, stop) in zip(names, itertools.pairwise(bounds), strict=True):
        _write_piece(scratch / piece, samples, start, stop)
    list_path = scratch / f"{part}_{name}.list"
    list_path.write_text("".join(f"{name}/{piece}\n" for piece in names), encoding="utf-8")
    fsync_path(list_path)


def _write_piece(path: Path, samples: Samples, start: int, stop: int) -> None:
    """Write samples [start, stop) to one HDF5 file, with an uncompressed dataset for each of their arrays."""
    with h5py.File(path, "w", locking=False) as file:
        for first in range(start, stop, _BLOCK_SAMPLES):
            for key, array in samples.arrays(first, min(first + _BLOCK_SAMPLES, stop)).items():
                dataset = file.require_dataset(key, (stop - start, *array.shape[1:]), array.dtype)
                dataset[first - start : first - start + len(array)] = array
        if names := getattr(samples, "class_names", ()):
            file.create_dataset("class_names", data=names, dtype=h5py.string_dtype())
    fsync_path(path)


def publish(name: str, scratch: Path, folder: Path, overwrite: bool = False) -> None:
    """Move everything in `scratch` to its final place. Files with the same contents stay there, unless `overwrite`."""
    lists = list_paths(name, folder)
    target = folder / name
    target.mkdir(exist_ok=True)
    pieces = [target / path.name for path in scratch.glob("*.h5")]
    outdated = [path for path in target.iterdir() if _PIECE_NAME.fullmatch(path.name) and path not in pieces]
    for path in (*pieces, *lists):
        if path.exists() and (overwrite or not filecmp.cmp(scratch / path.name, path, shallow=False)):
            outdated.append(path)
    if outdated:
        for path in (*lists, *outdated):  # the lists go first, so that they never name a mix of two sets
            path.unlink(missing_ok=True)
    for path in (*pieces, *lists):
        _move_unless_present(scratch / path.name, path)


def _move_unless_present(source: Path, destination: Path) -> None:
    """Give a file its final name, unless that is taken. Unlike a rename, a link never replaces a file."""
    try:
        os.link(source, destination)
    except OSError:
        if not destination.exists():  # the file system has no hard links
            os.replace(source, destination)
