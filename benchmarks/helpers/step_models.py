"""The models of `step.py`, from one whose step the host's time decides to one that keeps a GPU busy."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn


def make_trigger() -> nn.Module:
    """The jet tagger of Duarte et al. 2018, arXiv:1804.06913."""
    widths = [16, 64, 32, 32]
    hidden = [part for pair in pairwise(widths) for part in (nn.Linear(*pair), nn.ReLU())]
    return nn.Sequential(*hidden, nn.Linear(widths[-1], 5))


def convolve(inputs: int, outputs: int, size: int, stride: int = 1) -> list[nn.Module]:
    return [nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs)]


def make_cnn() -> nn.Module:
    stages = [part for pair in ((3, 16), (16, 32), (32, 64)) for part in (*convolve(*pair, 3, 2), nn.ReLU())]
    return nn.Sequential(*stages, nn.Flatten(), nn.Linear(64 * 4 * 4, 10))


def make_encoder(width: int, heads: int, layers: int) -> nn.Module:
    layer = nn.TransformerEncoderLayer(width, heads, 4 * width, 0.0, "gelu", batch_first=True, norm_first=True)
    return nn.TransformerEncoder(layer, layers, nn.LayerNorm(width), enable_nested_tensor=False)


class ParticleTransformer(nn.Module):
    """The sizes of Qu et al. 2022, arXiv:2202.03772, without its pairwise features."""

    def __init__(self) -> None:
        super().__init__()
        self.encode = nn.Sequential(nn.Linear(17, 128), make_encoder(128, 8, 8))
        self.classify = nn.Linear(128, 10)

    def forward(self, particles: Tensor) -> Tensor:
        return self.classify(self.encode(particles).mean(1))


class Bottleneck(nn.Module):
    def __init__(self, inputs: int, width: int, stride: int) -> None:
        super().__init__()
        first = [*convolve(inputs, width, 1), nn.ReLU(), *convolve(width, width, 3, stride), nn.ReLU()]
        self.layers = nn.Sequential(*first, *convolve(width, 4 * width, 1))
        self.shortcut = nn.Sequential(*convolve(inputs, 4 * width, 1, stride) if inputs != 4 * width else ())

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(self.layers(x) + self.shortcut(x))


def make_resnet50() -> nn.Module:
    """He et al. 2015, arXiv:1512.03385."""
    layers = [*convolve(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)]
    inputs = 64
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        for block in range(blocks):
            layers.append(Bottleneck(inputs, width, 2 if width > 64 and not block else 1))
            inputs = 4 * width
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inputs, 1000))


class Gpt2(nn.Module):
    """The smallest GPT-2, of Radford et al. 2019, with a logit for each word along axis 1."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(50257, 768)
        self.places = nn.Embedding(1024, 768)
        nn.init.normal_(self.words.weight, std=0.02)
        self.decode = make_encoder(768, 12, 12)

    def forward(self, tokens: Tensor) -> Tensor:
        length = tokens.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length, tokens.device)
        hidden = self.decode(self.words(tokens) + self.places.weight[:length], mask, is_causal=True)
        return F.linear(hidden, self.words.weight).transpose(1, 2)


class StepModel(NamedTuple):
    """A model with its batch size, the steps between two readings of the clock, and the shapes of a sample."""

    build: Callable[[], nn.Module]
    batch: int
    lap: int
    features: tuple[int, ...]
    classes: int
    labels: tuple[int, ...] = ()

    def make_data(self, samples: int) -> tuple[Tensor, Tensor]:
        labels = torch.randint(self.classes, (samples, *self.labels))
        return labels.roll(1, 1) if self.labels else torch.randn(samples, *self.features), labels


MODELS = {
    "trigger": StepModel(make_trigger, 1024, 128, (16,), 5),
    "cnn": StepModel(make_cnn, 128, 64, (3, 32, 32), 10),
    "particles": StepModel(ParticleTransformer, 256, 16, (64, 17), 10),
    "resnet50": StepModel(make_resnet50, 64, 4, (3, 224, 224), 1000),
    "gpt2": StepModel(Gpt2, 8, 4, (512,), 50257, (512,)),
}
