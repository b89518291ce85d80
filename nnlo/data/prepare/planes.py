"""Images as CIFAR and the downsampled ImageNet store them: each a row of its red, green and blue plane."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from nnlo.errors import DataError


def unpack_planes(rows: Any, labels: Any, side: int, classes: range, name: str) -> tuple[NDArray[Any], NDArray[Any]]:
    """Check what a file holds, and return the pixels as a view (N, side, side, 3) and the classes from 0.

    Args:
        rows: The images, uint8 (N, 3 * side * side).
        labels: A list or an array of their classes.
        side: The width and the height of an image.
        classes: The numbers by which the file knows its classes.
        name: What messages call the file.

    Raises:
        DataError: If they are anything else.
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
