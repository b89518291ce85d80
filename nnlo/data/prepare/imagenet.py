"""ImageNet at 32x32 or 64x64 pixels: 1,281,167 training and 50,000 validation images of 1,000 classes.

It comes as ten files for training and one for validation, either pickles or .npz, each with `data` and `labels` from 1.
They are too large to be held together, so one is read at a time, and the pixels stay bytes.
"""

from __future__ import annotations

import zipfile
import zlib
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nnlo.data.prepare.cifar import unpack_planes
from nnlo.data.prepare.pickles import read_pickled_arrays
from nnlo.data.prepare.writer import ConcatenatedSamples, Split
from nnlo.errors import DataError, OptionsError, describe_error
from nnlo.logs import LOG

TRAIN = tuple(f"train_data_batch_{number}" for number in range(1, 11))
TEST = "val_data"
NAMES = "map_clsloc.txt"
CLASSES = range(1, 1001)


class _FileReader:
    """Reads source files, and keeps only the last one in memory."""

    def __init__(self, side: int) -> None:
        self._side = side
        self._last: dict[Path, tuple[NDArray[Any], NDArray[Any]]] = {}

    def read(self, path: Path) -> tuple[NDArray[Any], NDArray[Any]]:
        """The pixels and the classes in a file. Raises DataError."""
        if path not in self._last:
            self._last.clear()
            try:
                with open(path, "rb") as file:
                    if path.suffix == ".npz":
                        entries: Any = np.lib.npyio.NpzFile(file, allow_pickle=False)
                    else:
                        entries = read_pickled_arrays(file, str(path))
                    rows, labels = entries.get("data"), entries.get("labels")
            except (OSError, ValueError, EOFError, zipfile.BadZipFile, zlib.error) as error:
                raise DataError(f"{path}: cannot be read ({describe_error(error)}): download it again") from None
            self._last[path] = unpack_planes(rows, labels, self._side, CLASSES, str(path))
        return self._last[path]


class _FileSamples:
    """The samples of one source file, which is checked at once and read again when they are written."""

    def __init__(self, reader: _FileReader, path: Path) -> None:
        self._reader = reader
        self._path = path
        self._count = len(reader.read(path)[1])

    def __len__(self) -> int:
        return self._count

    def arrays(self, start: int, stop: int) -> dict[str, NDArray[Any]]:
        """`features` uint8 (n, side, side, 3) and `labels` int64 (n,): copies, which do not keep the file in memory."""
        pixels, labels = self._reader.read(self._path)
        return {"features": pixels[start:stop].copy(), "labels": labels[start:stop].copy()}


def load(side: int, source: Path | None = None) -> Split:
    """The training and validation samples of `side` x `side` pixels, from files in `source` or in its subfolders.

    Raises OptionsError without `source`, DataError for files that are missing, damaged or of another size.
    """
    if source is None:
        raise OptionsError(f"imagenet{side} needs a login at image-net.org: download and unzip it, and give --source")
    paths = {name: _find_file(source, side, name, f"{name}.npz") for name in (*TRAIN, TEST)}
    if missing := [name for name, path in paths.items() if path is None]:
        raise DataError(f"--source {source}: no {', '.join(missing)} there: name the folder of the unzipped files")
    names = _read_class_names(source, side)
    reader = _FileReader(side)
    *train, test = (_FileSamples(reader, path) for path in paths.values() if path is not None)
    return Split(ConcatenatedSamples(tuple(train), names), ConcatenatedSamples((test,), names))


def _find_file(folder: Path, side: int, *names: str) -> Path | None:
    """The file of one of these names in the folder, else in a subfolder, first in those that are named for the size."""
    patterns = (f"{place}{name}" for place in ("", f"*{side}*/", "*/") for name in names)
    return next((path for pattern in patterns for path in sorted(folder.glob(pattern)) if path.is_file()), None)


def _read_class_names(source: Path, side: int) -> tuple[str, ...]:
    """The names by class, from lines of "synset number name"; without that file, the numbers.

    The usual list of ImageNet's names cannot take its place, since it has another order.
    """
    path = _find_file(source, side, NAMES)
    if path is None:
        LOG.warning("no %s in %s, so classes are named by their numbers; other lists have another order", NAMES, source)
        return tuple(map(str, CLASSES))
    try:
        lines = [line.split(maxsplit=2) for line in path.read_text(encoding="utf-8").splitlines() if line.strip()]
        names = {int(number): name.strip() for _, number, name in lines}
        return tuple(names[number] for number in CLASSES)
    except (OSError, ValueError, KeyError):
        raise DataError(f"{path}: not a line 'synset number name' for each of 1 to 1000: download it again") from None
