"""CIFAR-10: 50,000 training and 10,000 test images of 32x32 pixels in colour, from its binary version.

Each file holds 10,000 records: one byte with the class, then 3,072 bytes with the red, the green and the blue plane,
each row by row.
"""

from __future__ import annotations

import gzip
import sys
import tarfile
import tempfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import numpy as np

from nnlo.data.prepare.base import import_pooch
from nnlo.data.prepare.writer import ConcatenatedSamples, Images, Split
from nnlo.errors import DataError

ARCHIVE = "cifar-10-binary.tar.gz"
FOLDER = "cifar-10-batches-bin"
TRAIN = tuple(f"data_batch_{i}.bin" for i in range(1, 6))
TEST = "test_batch.bin"
FILES = (*TRAIN, TEST)
RECORDS = 10_000
CLASSES = 10
SIDE = 32
RECORD_BYTES = 1 + 3 * SIDE * SIDE
URL = "https://www.cs.toronto.edu/~kriz/cifar-10-binary.tar.gz"
MD5 = "c32a1d4ab5d03f1284b67883e8d87530"


def load(source: Path | None = None) -> Split:
    """The training and test samples, each of shape (32, 32, 3).

    `source` is the archive, or a folder with the archive or its files; None downloads it.
    Raises DataError for files that are missing, damaged or not CIFAR-10's, OptionsError where fetching needs pooch.
    """
    if source is not None:
        return _read_source(source)
    with tempfile.TemporaryDirectory(prefix="nnlo-cifar10-") as folder:
        return _read_source(_download(Path(folder)))


def _read_source(source: Path) -> Split:
    """The samples in an archive, or in a folder."""
    archive = source if source.is_file() else source / ARCHIVE
    folder = next((place for place in (source / FOLDER, source) if (place / TEST).is_file()), None)
    if folder is not None:
        images = _read_folder(folder)
    elif archive.is_file():
        images = dict(_read_archive(archive))
    else:
        raise DataError(f"--source {source}: no {ARCHIVE} there and no {FOLDER}: name its folder (the binary version)")
    if missing := [name for name in FILES if name not in images]:
        raise DataError(f"--source {source}: no {', '.join(missing)} there: download {ARCHIVE} again")
    return Split(ConcatenatedSamples(tuple(images[name] for name in TRAIN)), images[TEST])


def _read_folder(folder: Path) -> dict[str, Images]:
    """The CIFAR-10 files that exist in `folder`, by name. Raises DataError."""
    images = {}
    for path in (folder / name for name in FILES if (folder / name).is_file()):
        try:
            with open(path, "rb") as file:
                images[path.name] = _read_records(file, path.stat().st_size, str(path))
        except OSError as error:
            raise DataError(f"{path}: cannot be read ({error.strerror})") from None
    return images


def _read_archive(path: Path) -> Iterator[tuple[str, Images]]:
    """The files of the archive by name, read without unpacking it to disk. Raises DataError."""
    names = {f"{FOLDER}/{name}": name for name in FILES}
    try:
        with gzip.open(path) as unzipped:
            with tarfile.open(fileobj=unzipped, mode="r:") as archive:
                for member in archive:
                    file = archive.extractfile(member) if member.isreg() and member.name in names else None
                    if file is not None:
                        yield names[member.name], _read_records(file, member.size, f"{path}: {member.name}")
            while unzipped.read(1 << 20):  # gzip verifies the checksum at the end
                pass
    except (tarfile.TarError, EOFError, zlib.error) as error:
        raise DataError(f"{path}: not a .tar.gz, or damaged ({error}): download it again") from None
    except OSError as error:
        raise DataError(f"{path}: cannot be read ({error.strerror or error}): download it again") from None


def _read_records(file: IO[bytes], size: int, name: str) -> Images:
    """The images in one file of `size` bytes. Raises DataError, naming `name`, if it is not one of CIFAR-10's files."""
    expected = RECORDS * RECORD_BYTES
    if size != expected:
        raise DataError(f"{name}: {size} bytes where CIFAR-10 has {expected}: download {ARCHIVE} again")
    content = file.read(expected)
    records = np.frombuffer(content, np.uint8).reshape(RECORDS, RECORD_BYTES)
    labels = records[:, 0]
    planes = records[:, 1:].reshape(RECORDS, 3, SIDE, SIDE)
    if labels.max() >= CLASSES:
        raise DataError(f"{name}: class {labels.max()} where CIFAR-10 has 0 to {CLASSES - 1}: download {ARCHIVE} again")
    return Images(planes.transpose(0, 2, 3, 1), labels, CLASSES)


def _download(folder: Path) -> Path:
    """Download the archive into `folder`. Raises OptionsError without pooch, DataError if the download fails."""
    pooch = import_pooch("CIFAR-10", "its archive")
    try:
        return Path(pooch.retrieve(URL, f"md5:{MD5}", ARCHIVE, folder, progressbar=sys.stderr.isatty()))
    except (OSError, ValueError) as error:
        raise DataError(f"cannot fetch {URL} ({type(error).__name__}): download it yourself and use --source") from None
