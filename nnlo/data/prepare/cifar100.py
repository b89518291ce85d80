"""CIFAR-100: 50,000 training and 10,000 test images of 32x32 pixels in colour, with the 100 fine classes."""

from __future__ import annotations

from pathlib import Path

from nnlo.data.prepare.cifar import Cifar
from nnlo.data.prepare.writer import Split

ARCHIVE = "cifar-100-binary.tar.gz"
URL = f"https://www.cs.toronto.edu/~kriz/{ARCHIVE}"
MD5 = "03b5dce01913d631647c71ecec9e9cb8"


def load(source: Path | None = None) -> Split:
    """The training and test samples; see `Cifar.load`."""
    return Cifar(
        classes=100,
        archives=(ARCHIVE, "cifar-100-python.tar.gz"),
        folders=("cifar-100-binary", "cifar-100-python"),
        files=("train.bin", "test.bin"),
        records=None,
        label_bytes=2,
        labels_key="fine_labels",
        url=URL,
        md5=MD5,
    ).load(source)
