"""The 1,797 handwritten digits that come with scikit-learn: nothing to download, and small enough for a first run."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from torch.nn import functional

from nnlo.data.prepare.writer import Images, Split
from nnlo.errors import OptionsError

TEST_SAMPLES = 360
SEED = 0
SIDE = 20
MARGIN = 4


def load(source: Path | None = None) -> Split:
    """1,437 training and 360 test samples (28, 28, 1); the same ones every time.

    Raises OptionsError if `source` is given.
    """
    if source is not None:
        raise OptionsError("--source: 'digits' comes with scikit-learn, leave the flag out")
    from sklearn.datasets import load_digits

    bunch = load_digits()
    order = np.random.default_rng(SEED).permutation(len(bunch.target))
    # From (N, 8, 8) in 0..16 to float32 (N, 28, 28, 1) in 0..1: 20x20 with an empty margin, as in MNIST.
    small = torch.from_numpy(bunch.images / 16).float().unsqueeze(1)
    smooth = functional.interpolate(small, size=(SIDE, SIDE), mode="bicubic", align_corners=False).clamp(0, 1)
    pixels = functional.pad(smooth, (MARGIN,) * 4).squeeze(1).unsqueeze(-1).numpy()[order]
    labels = bunch.target[order]
    parts = slice(None, -TEST_SAMPLES), slice(-TEST_SAMPLES, None)
    return Split(*(Images(pixels[part], labels[part], classes=10) for part in parts))
