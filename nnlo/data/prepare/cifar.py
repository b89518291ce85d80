"""Reads CIFAR-10 and CIFAR-100, 32x32 images in colour, from their binary version or their pickles for Python.

Each has 50,000 training and 10,000 test images. The labels of CIFAR-100 are its 100 fine classes.

A binary file holds records: the bytes of the class, then 3,072 bytes with the red, the green and the blue plane, each
row by row. A pickle has the same name without ".bin", and holds a dict with such rows and their classes.
"""

from __future__ import annotations

import gzip
import sys
import tarfile
import tempfile
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from nnlo.data.prepare.base import import_pooch
from nnlo.data.prepare.pickles import read_pickled_arrays
from nnlo.data.prepare.writer import ConcatenatedSamples, Images, Split
from nnlo.errors import DataError

SIDE = 32
IMAGE_BYTES = 3 * SIDE * SIDE


@dataclass(frozen=True, kw_only=True)
class Cifar:
    """CIFAR-10 or CIFAR-100.

    Attributes:
        archives: The names of the archives: that of the binary version, then that of the pickles.
        folders: The folders in them.
        files: The binary files; the last one has the test samples.
        records: The number of records in each; None if they differ.
        label_bytes: The bytes before each image, of which the last is its class.
        labels_key: The entry of a pickle that has the classes.
        url: The address of the binary version.
        md5: Its checksum.
    """

    classes: int
    archives: tuple[str, str]
    folders: tuple[str, str]
    files: tuple[str, ...]
    records: int | None
    label_bytes: int
    labels_key: str
    url: str
    md5: str

    def __str__(self) -> str:
        return f"CIFAR-{self.classes}"

    def load(self, source: Path | None = None) -> Split:
        """The training and test samples, each of shape (32, 32, 3).

        `source` is an archive, or a folder with an archive or its files; None downloads it.
        Raises DataError for files that are missing, damaged or of another data set, OptionsError without pooch.
        """
        if source is not None:
            return self._read_source(source)
        pooch = import_pooch(str(self), "its archive")
        with tempfile.TemporaryDirectory(prefix=f"nnlo-cifar{self.classes}-") as folder:
            try:
                path = pooch.retrieve(
                    self.url, f"md5:{self.md5}", self.archives[0], Path(folder), progressbar=sys.stderr.isatty()
                )
            except (OSError, ValueError) as error:
                raise DataError(
                    f"cannot fetch {self.url} ({type(error).__name__}): download it yourself and use --source"
                ) from None
            return self._read_source(Path(path))

    def _read_source(self, source: Path) -> Split:
        """The samples in an archive, or in a folder."""
        places = (*(source / name for name in self.folders), source)
        folder = next((place for place in places if _find_version(place, self.files[-1])), None)
        archive = next((path for path in (source, *(source / name for name in self.archives)) if path.is_file()), None)
        if folder is not None:
            images = dict(self._read_folder(folder))
        elif archive is not None:
            images = dict(self._read_archive(archive))
        else:
            raise DataError(f"--source {source}: no {self.archives[0]} there and no {self.folders[0]}: name its folder")
        if missing := [name for name in self.files if name not in images]:
            raise DataError(f"--source {source}: no {', '.join(missing)} there: download {self.archives[0]} again")
        *train, test = (images[name] for name in self.files)
        return Split(ConcatenatedSamples(tuple(train)), test)

    def _read_folder(self, folder: Path) -> Iterator[tuple[str, Images]]:
        """The files that exist in `folder`, by their names in the binary version. Raises DataError."""
        for name in self.files:
            if path := _find_version(folder, name):
                try:
                    with open(path, "rb") as file:
                        yield name, self._read_file(file, path.stat().st_size, str(path))
                except OSError as error:
                    raise DataError(f"{path}: cannot be read ({error.strerror})") from None

    def _read_archive(self, path: Path) -> Iterator[tuple[str, Images]]:
        """The files in an archive, by their names in the binary version; nothing is unpacked. Raises DataError."""
        names = {f"{self.folders[0]}/{name}": name for name in self.files}
        names |= {f"{self.folders[1]}/{Path(name).stem}": name for name in self.files}
        try:
            with gzip.open(path) as unzipped:
                with tarfile.open(fileobj=unzipped, mode="r:") as archive:
                    for member in archive:
                        file = archive.extractfile(member) if member.isreg() and member.name in names else None
                        if file is not None:
                            yield names[member.name], self._read_file(file, member.size, f"{path}: {member.name}")
                while unzipped.read(1 << 20):  # gzip verifies the checksum at the end
                    pass
        except (tarfile.TarError, EOFError, zlib.error) as error:
            raise DataError(f"{path}: not a .tar.gz, or damaged ({error}): download it again") from None
        except OSError as error:
            raise DataError(f"{path}: cannot be read ({error.strerror or error}): download it again") from None

    def _read_file(self, file: IO[bytes], size: int, name: str) -> Images:
        """The images in one file of `size` bytes. Raises DataError, naming `name`, if it is not of this data set."""
        if name.endswith(".bin"):
            rows, labels = self._read_records(file, size, name)
        else:
            entries = read_pickled_arrays(file, name)
            rows, labels = entries.get("data"), entries.get(self.labels_key)
        return Images(*unpack_planes(rows, labels, SIDE, range(self.classes), name), self.classes)

    def _read_records(self, file: IO[bytes], size: int, name: str) -> tuple[object, object]:
        advice = f"download {self.archives[0]} again"
        record_bytes = self.label_bytes + IMAGE_BYTES
        if size % record_bytes or not size or self.records not in (None, size // record_bytes):
            expected = self.records * record_bytes if self.records else f"records of {record_bytes}"
            raise DataError(f"{name}: {size} bytes where {self} has {expected}: {advice}")
        records = np.frombuffer(file.read(size), np.uint8).reshape(-1, record_bytes)
        labels = records[:, self.label_bytes - 1]
        if labels.max() >= self.classes:
            raise DataError(f"{name}: class {labels.max()} where {self} has 0 to {self.classes - 1}: {advice}")
        return records[:, self.label_bytes :], labels


def _find_version(folder: Path, name: str) -> Path | None:
    """The binary file `name` in `folder`, else its pickle; None if both are missing."""
    return next((path for path in (folder / name, folder / Path(name).stem) if path.is_file()), None)


CIFAR10 = Cifar(
    classes=10,
    archives=("cifar-10-binary.tar.gz", "cifar-10-python.tar.gz"),
    folders=("cifar-10-batches-bin", "cifar-10-batches-py"),
    files=(*(f"data_batch_{i}.bin" for i in range(1, 6)), "test_batch.bin"),
    records=10_000,
    label_bytes=1,
    labels_key="labels",
    url="https://www.cs.toronto.edu/~kriz/cifar-10-binary.tar.gz",
    md5="c32a1d4ab5d03f1284b67883e8d87530",
)
CIFAR100 = Cifar(
    classes=100,
    archives=("cifar-100-binary.tar.gz", "cifar-100-python.tar.gz"),
    folders=("cifar-100-binary", "cifar-100-python"),
    files=("train.bin", "test.bin"),
    records=None,
    label_bytes=2,
    labels_key="fine_labels",
    url="https://www.cs.toronto.edu/~kriz/cifar-100-binary.tar.gz",
    md5="03b5dce01913d631647c71ecec9e9cb8",
)


def unpack_planes(rows: Any, labels: Any, side: int, classes: range, name: str) -> tuple[NDArray[Any], NDArray[Any]]:
    """Check the images of a file, and return the pixels as a view (N, side, side, 3) and the classes from 0.

    CIFAR and the downsampled ImageNet store each image as a row of its red, green and blue plane.

    Args:
        rows: The images, uint8 (N, 3 * side * side).
        classes: The numbers by which the file knows its classes.

    Raises:
        DataError: If the images or the labels have another form.
    """
    width = 3 * side * side
    if not isinstance(rows, np.ndarray) or rows.dtype != np.uint8 or rows.shape[1:] != (width,):
        found = f"{rows.dtype} {rows.shape}" if isinstance(rows, np.ndarray) else "no array"
        raise DataError(
            f"{name}: its data are {found}, not uint8 (N, {width}) for {side}x{side} pixels: check --source"
        )
    labels = labels.tolist() if isinstance(labels, np.ndarray) else labels
    if not isinstance(labels, list) or len(labels) != len(rows) or not labels:
        raise DataError(f"{name}: it does not have one label for each of its {len(rows)} images: download it again")
    for label in labels:
        if not isinstance(label, int) or label not in classes:
            raise DataError(f"{name}: class {label!r:.20} is not from {classes[0]} to {classes[-1]}: check --source")
    return rows.reshape(-1, 3, side, side).transpose(0, 2, 3, 1), np.array(labels, np.int64) - classes[0]
