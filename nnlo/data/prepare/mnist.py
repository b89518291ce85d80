"""MNIST and Fashion-MNIST: 60,000 training and 10,000 test images of 28x28 pixels each, from four IDX files.

An IDX file holds a magic number, the dimensions, and then the bytes.

MNIST shows handwritten digits, and Fashion-MNIST clothes. Their files have the same names.
"""

from __future__ import annotations

import gzip
import hashlib
import math
import sys
import tempfile
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nnlo.data.prepare.base import import_pooch
from nnlo.data.prepare.writer import Images, Split
from nnlo.errors import DataError

SIDE = 28
CLASSES = 10
UNSIGNED_BYTES = 0x08
# Hashes of the decompressed content, since each mirror compresses the files differently.
SHA256 = {
    "train-images-idx3-ubyte": "ba891046e6505d7aadcbbe25680a0738ad16aec93bde7f9b65e87a2fc25776db",
    "train-labels-idx1-ubyte": "65a50cbbf4e906d70832878ad85ccda5333a97f0f4c3dd2ef09a8a9eef7101c5",
    "t10k-images-idx3-ubyte": "0fa7898d509279e482958e8ce81c8e77db3f2f8254e26661ceb7762c4d494ce7",
    "t10k-labels-idx1-ubyte": "ff7bcfd416de33731a308c3f266cc351222c34898ecbeaf847f06e48f7ec33f2",
}
MIRRORS = (
    "https://ossci-datasets.s3.amazonaws.com/mnist/",
    "https://storage.googleapis.com/cvdf-datasets/mnist/",
)
# The published checksums are of the compressed files, so only downloads can be checked against them.
FASHION_MD5 = {
    "train-images-idx3-ubyte": "8d4fb7e6c68d591d4c3dfef9ec88bf0d",
    "train-labels-idx1-ubyte": "25c81989df183df01b3e8a0aad5dffbe",
    "t10k-images-idx3-ubyte": "bef4ecab320f06d8554ea6380940ec79",
    "t10k-labels-idx1-ubyte": "bb300cfdad3c16e7a12a480ee83cd310",
}
FASHION_MIRRORS = (
    "https://raw.githubusercontent.com/zalandoresearch/fashion-mnist/master/data/fashion/",
    "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com/",
)


def read_decompressed(path: Path) -> bytes:
    """The content of a file, decompressed where its name ends in .gz. Raises DataError."""
    try:
        return gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    except gzip.BadGzipFile:
        raise DataError(f"{path}: not a gzip file: download it again") from None
    except (EOFError, zlib.error):
        raise DataError(f"{path}: truncated or damaged: download it again") from None
    except OSError as error:
        raise DataError(f"{path}: cannot be read ({error.strerror})") from None


def parse_idx(content: bytes, path: Path) -> NDArray[np.uint8]:
    """The array in `content`, in the shape that its header states. Raises DataError, naming `path`."""
    if len(content) < 4 or content[:2] != b"\0\0" or content[2] != UNSIGNED_BYTES:
        raise DataError(f"{path}: not an IDX file of bytes (it begins with {content[:4].hex() or 'nothing'})")
    start = 4 + 4 * content[3]
    shape = tuple(int(size) for size in np.frombuffer(content[4:start], dtype=">u4")) if len(content) >= start else ()
    expected = start + math.prod(shape)
    if not shape or len(content) != expected:
        raise DataError(f"{path}: {len(content)} bytes where its header states {expected}: download it again")
    return np.frombuffer(content, dtype=np.uint8, offset=start).reshape(shape)


def load(source: Path | None = None) -> Split:
    """The training and test samples of MNIST; see `IdxFiles.load`."""
    return IdxFiles("MNIST", MIRRORS, is_digits=True).load(source)


@dataclass(frozen=True)
class IdxFiles:
    """MNIST or Fashion-MNIST, whose four files have the same names and format, and lie in each of the `mirrors`."""

    title: str
    mirrors: Sequence[str]
    is_digits: bool

    def load(self, source: Path | None) -> Split:
        """The training and test samples, each (28, 28, 1), from the folder `source`, or downloaded if it is None.

        Raises DataError for files that are missing, damaged or of another data set, OptionsError without pooch.
        """
        if source is not None:
            return self._read_folder(source)
        pooch = import_pooch(self.title, "its files")
        with tempfile.TemporaryDirectory(prefix="nnlo-mnist-") as scratch:
            for name in SHA256:
                self._download_file(pooch, Path(scratch), name)
            return self._read_folder(Path(scratch))

    def _read_folder(self, folder: Path) -> Split:
        paths = {name: _find_file(folder, name) for name in SHA256}
        if missing := [f"{name}.gz" for name, path in paths.items() if path is None]:
            raise DataError(
                f"--source {folder}: no {', '.join(missing)} there: name the folder of {self.title}'s four files"
            )
        arrays = [self._read_verified(path, name) for name, path in paths.items() if path is not None]
        pairs = (arrays[0], arrays[1]), (arrays[2], arrays[3])
        for images, labels in pairs:
            if labels.ndim != 1 or images.shape != (len(labels), SIDE, SIDE) or (labels >= CLASSES).any():
                raise DataError(
                    f"--source {folder}: images {images.shape} with labels {labels.shape} up to "
                    f"{labels.max(initial=0)} are not {self.title}'s: download it again"
                )
        return Split(*(Images(images[..., np.newaxis], labels, CLASSES) for images, labels in pairs))

    def _read_verified(self, path: Path, name: str) -> NDArray[Any]:
        """The array in `path`, whose content must be that of the file `name`. Raises DataError."""
        content = read_decompressed(path)
        array = parse_idx(content, path)
        digest = hashlib.sha256(content).hexdigest()
        if self.is_digits and digest != SHA256[name]:
            fault = f"not MNIST's (sha256 of the content is {digest}): other data sets use the same names"
            raise DataError(f"{path}: {fault}")
        if not self.is_digits and digest == SHA256[name]:
            fault = "this is MNIST's file of the same name: name the folder of Fashion-MNIST (--source)"
            raise DataError(f"{path}: {fault}")
        return array

    def _download_file(self, pooch: Any, folder: Path, name: str) -> None:
        """Download a file from the first mirror that delivers it intact. Raises DataError when every mirror fails."""
        file = f"{name}.gz"
        checksum = None if self.is_digits else f"md5:{FASHION_MD5[name]}"
        failures = []
        for mirror in self.mirrors:
            try:
                pooch.retrieve(mirror + file, checksum, file, folder, progressbar=sys.stderr.isatty())
                self._read_verified(folder / file, name)
                return
            except (OSError, ValueError, DataError) as error:
                (folder / file).unlink(missing_ok=True)
                failures.append(f"{mirror} {type(error).__name__}")
        raise DataError(f"cannot fetch {file} ({'; '.join(failures)}): download it yourself and use --source")


def _find_file(folder: Path, name: str) -> Path | None:
    """The file `name` in `folder`, compressed or not; None if it is missing."""
    return next((path for path in (folder / f"{name}.gz", folder / name) if path.is_file()), None)


def load_fashion(source: Path | None = None) -> Split:
    """The training and test samples of Fashion-MNIST; see `IdxFiles.load`."""
    return IdxFiles("Fashion-MNIST", FASHION_MIRRORS, is_digits=False).load(source)
