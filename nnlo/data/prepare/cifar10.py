"""CIFAR-10: 50,000 training and 10,000 test images of 32x32 pixels in colour."""

from __future__ import annotations

from pathlib import Path

from nnlo.data.prepare.cifar import Cifar
from nnlo.data.prepare.writer import Split

ARCHIVE = "cifar-10-binary.tar.gz"
FOLDER = "cifar-10-batches-bin"
TRAIN = tuple(f"data_batch_{i}.bin" for i in range(1, 6))
TEST = "test_batch.bin"
FILES = (*TRAIN, TEST)
RECORDS = 10_000
URL = f"https://www.cs.toronto.edu/~kriz/{ARCHIVE}"
MD5 = "c32a1d4ab5d03f1284b67883e8d87530"


def load(source: Path | None = None) -> Split:
    """The training and test samples; see `Cifar.load`."""
    return Cifar(
        classes=10,
        archives=(ARCHIVE, "cifar-10-python.tar.gz"),
        folders=(FOLDER, "cifar-10-batches-py"),
        files=FILES,
        records=RECORDS,
        label_bytes=1,
        labels_key="labels",
        url=URL,
        md5=MD5,
    ).load(source)
