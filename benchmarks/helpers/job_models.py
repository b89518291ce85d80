"""The jobs of `whole_job.py` that really compute: their models, losses and data. This module does not import nnlo."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import h5py
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from helpers.step_models import convolve, make_cnn, make_encoder, make_trigger

EPOCHS = 3
LR = 1e-3
#: The training samples for each validation sample.
TRAINED_PER_VALIDATED = 8
WORDS = 1000
TABLE_ROWS = 200_000


class UNet(nn.Module):
    """Two levels of Ronneberger et al. 2015, arXiv:1505.04597, with a logit for each pixel."""

    def __init__(self, width: int = 8) -> None:
        super().__init__()
        self.encode = nn.Sequential(*convolve(1, width, 3), nn.ReLU())
        self.down = nn.Sequential(*convolve(width, 2 * width, 3, 2), nn.ReLU(), *convolve(2 * width, 2 * width, 3))
        self.up = nn.Sequential(nn.ReLU(), nn.ConvTranspose2d(2 * width, width, 2, 2))
        self.decode = nn.Sequential(*convolve(2 * width, width, 3), nn.ReLU(), nn.Conv2d(width, 1, 1))

    def forward(self, images: Tensor) -> Tensor:
        fine = self.encode(images)
        return self.decode(torch.cat([fine, self.up(self.down(fine))], 1))


class TextClassifier(nn.Module):
    """Classifies the mean of the embedded tokens, after `encode` has related them."""

    def __init__(self, words: int, encode: nn.Module) -> None:
        super().__init__()
        self.embed = nn.Embedding(words, 64)
        self.encode = encode
        self.classify = nn.Linear(64, 2)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.classify(self.encode(self.embed(tokens)).mean(1))


def make_perceptron() -> nn.Module:
    hidden = [part for _ in range(2) for part in (nn.Linear(2048, 2048), nn.ReLU())]
    return nn.Sequential(nn.Linear(784, 2048), nn.ReLU(), *hidden, nn.Linear(2048, 10))


def dice_loss(logits: Tensor, masks: Tensor) -> Tensor:
    """One ratio for the whole batch, so no mean over its samples."""
    found = logits.sigmoid()
    return 1 - (2 * (found * masks).sum() + 1) / (found.sum() + masks.sum() + 1)


def draw_classes(shape: tuple[int, ...], classes: int) -> Callable[[int], tuple[Tensor, Tensor]]:
    def draw(samples: int) -> tuple[Tensor, Tensor]:
        features = torch.randn(samples, *shape)
        return features, features.flatten(1)[:, :classes].argmax(1)

    return draw


def draw_masks(samples: int) -> tuple[Tensor, Tensor]:
    images = torch.randn(samples, 1, 64, 64)
    return images, (F.avg_pool2d(images, 5, 1, 2) > 0.1).float()


def draw_texts(words: int) -> Callable[[int], tuple[Tensor, Tensor]]:
    def draw(samples: int) -> tuple[Tensor, Tensor]:
        tokens = torch.randint(words, (samples, 32))
        return tokens, (tokens.float().mean(1) > words / 2).long()

    return draw


class WholeJob(NamedTuple):
    """A model, what draws so many of its samples, the global batch size, and the steps of an epoch."""

    build: Callable[[], nn.Module]
    draw: Callable[[int], tuple[Tensor, Tensor]]
    batch: int
    steps: int
    loss: Callable[[Tensor, Tensor], Tensor] = nn.CrossEntropyLoss()

    def write_data(self, folder: Path, steps: int) -> None:
        """Write train.h5, with the samples for so many steps, and val.h5."""
        torch.manual_seed(0)
        samples = steps * self.batch
        for name, count in (("train", samples), ("val", samples // TRAINED_PER_VALIDATED)):
            with h5py.File(folder / f"{name}.h5", "w") as file:
                file["features"], file["labels"] = (tensor.numpy() for tensor in self.draw(count))


def read_data(path: Path) -> tuple[Tensor, Tensor]:
    with h5py.File(path) as file:
        return torch.from_numpy(file["features"][:]), torch.from_numpy(file["labels"][:])


JOBS = {
    "cnn": WholeJob(make_cnn, draw_classes((3, 32, 32), 10), 128, 200),
    "unet": WholeJob(UNet, draw_masks, 16, 200, dice_loss),
    "transformer": WholeJob(lambda: TextClassifier(WORDS, make_encoder(64, 4, 2)), draw_texts(WORDS), 64, 200),
    "perceptron": WholeJob(make_perceptron, draw_classes((784,), 10), 128, 48),
    "embedding": WholeJob(lambda: TextClassifier(TABLE_ROWS, nn.Identity()), draw_texts(TABLE_ROWS), 256, 48),
    "trigger": WholeJob(make_trigger, draw_classes((16,), 5), 1024, 1000),
}
