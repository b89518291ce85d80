"""Fashion-MNIST: 60,000 training and 10,000 test images of clothes, 28x28 pixels, in files named like MNIST's."""

from __future__ import annotations

import hashlib
from pathlib import Path

from nnlo.data.prepare import mnist
from nnlo.data.prepare.writer import Split
from nnlo.errors import DataError

# The published checksums, which are those of the compressed files, and so can only be asked of downloads.
MD5 = {
    "train-images-idx3-ubyte": "8d4fb7e6c68d591d4c3dfef9ec88bf0d",
    "train-labels-idx1-ubyte": "25c81989df183df01b3e8a0aad5dffbe",
    "t10k-images-idx3-ubyte": "bef4ecab320f06d8554ea6380940ec79",
    "t10k-labels-idx1-ubyte": "bb300cfdad3c16e7a12a480ee83cd310",
}
MIRRORS = (
    "https://raw.githubusercontent.com/zalandoresearch/fashion-mnist/master/data/fashion/",
    "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com/",
)


def load(source: Path | None = None) -> Split:
    """The training and test samples; see `IdxFiles.load`."""
    return mnist.IdxFiles("Fashion-MNIST", MIRRORS, _refuse_digits, MD5).load(source)


def _refuse_digits(content: bytes, path: Path, name: str) -> None:
    if hashlib.sha256(content).hexdigest() == mnist.SHA256[name]:
        raise DataError(f"{path}: this is MNIST's file of the same name: name the folder of Fashion-MNIST (--source)")
