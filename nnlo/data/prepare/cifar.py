"""Reads CIFAR-10 and CIFAR-100, 32x32 images in colour, from their binary version or their pickles for Python.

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
from typing import IO

import numpy as np

from nnlo.data.prepare.base import import_pooch
from nnlo.data.prepare.pickles import read_pickled_arrays
from nnlo.data.prepare.planes import unpack_planes
from nnlo.data.prepare.writer import ConcatenatedSamples, Images, Split
from nnlo.errors import DataError

SIDE = 32
IMAGE_BYTES = 3 * SIDE * SIDE


@dataclass(frozen=True, kw_only=True)
class Cifar:
    """CIFAR-10 or CIFAR-100.

    Attributes:
        classes: 10 or 100.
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

    def load(self, source: Path | None) -> Split:
        """The training and test samples, each of shape (32, 32, 3).

        `source` is an archive, or a folder with an archive or its files; None downloads it.
        Raises DataError for files that are missing, damaged or of another data set, OptionsError without pooch.
        """
        if source is not None:
            return self._read_source(source)
        with tempfile.TemporaryDirectory(prefix=f"nnlo-cifar{self.classes}-") as folder:
            return self._read_source(self._download(Path(folder)))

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
        rows, labels = self._read_records(file, size, name) if name.endswith(".bin") else self._read_pickle(file, name)
        return Images(*unpack_planes(rows, labels, SIDE, range(self.classes), name), self.classes)

    def _read_pickle(self, file: IO[bytes], name: str) -> tuple[object, object]:
        entries = read_pickled_arrays(file, name)
        return entries.get("data"), entries.get(self.labels_key)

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

    def _download(self, folder: Path) -> Path:
        """Download the archive into `folder`. Raises OptionsError without pooch, DataError if the download fails."""
        pooch = import_pooch(str(self), "its archive")
        try:
            path = pooch.retrieve(
                self.url, f"md5:{self.md5}", self.archives[0], folder, progressbar=sys.stderr.isatty()
            )
        except (OSError, ValueError) as error:
            raise DataError(
                f"cannot fetch {self.url} ({type(error).__name__}): download it yourself and use --source"
            ) from None
        return Path(path)


def _find_version(folder: Path, name: str) -> Path | None:
    """The binary file `name` in `folder`, else its pickle; None if both are missing."""
    return next((path for path in (folder / name, folder / Path(name).stem) if path.is_file()), None)
