"""The features of the table of layouts: small, ordinary trainings, each with one thing that a layout could spoil."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, default_collate

import nnlo
from tests.conformance.layouts.kinds import LAYERS

#: Neither two nor three ranks get equal parts of such a batch.
BATCH = 7
INPUTS = 4
CLASSES = 3
IGNORED = -100
MOST_SAMPLES = 12 * BATCH

Sample = tuple[Tensor, Tensor]
MakeLayer = Callable[[int, int], nn.Module]


class Network(nn.Module):
    """A classifier whose weights and buffers tell which samples it was trained on.

    The first channel of an input is the number of its sample. Each sample has a row of `offsets` and an element of
    `visits`, so a sample that is skipped or repeated shows there. No output depends on other rows, unless there is a
    `norm`.
    """

    def __init__(self, norm: nn.Module | None = None, make_layer: MakeLayer = nn.Linear) -> None:
        super().__init__()
        self.norm = norm or nn.Identity()
        self.hidden = make_layer(INPUTS, 5)
        self.head = nn.Linear(5, CLASSES)
        self.offsets = nn.Parameter(torch.zeros(MOST_SAMPLES, CLASSES))
        self.register_buffer("visits", torch.zeros(MOST_SAMPLES))
        self.register_buffer("running_mean", torch.zeros(INPUTS))
        self.register_buffer("batches", torch.zeros((), dtype=torch.int64))

    def forward(self, x: Tensor) -> Tensor:
        numbers = x[:, 0].long()
        values = self.norm(x[:, 1:]).movedim(1, -1)
        if self.training:
            self.visits += torch.bincount(numbers.flatten(), minlength=MOST_SAMPLES) / numbers.numel()
            self.running_mean.lerp_(x[:, 1:].movedim(1, -1).reshape(-1, INPUTS).mean(0), 0.25)
            self.batches += 1
        return (self.head(self.hidden(values).tanh()) + self.offsets[numbers]).movedim(-1, 1)


class SetRate(nnlo.Callback):
    """Sets the learning rate of the next epoch to a multiple of the first rate."""

    def __init__(self, rate: float, factors: Sequence[float]) -> None:
        super().__init__()
        self.rate = rate
        self.factors = factors

    def on_epoch_end(self, epoch: int, logs: dict[str, Any]) -> None:
        self.manager.lr = self.rate * self.factors[(epoch + 1) % len(self.factors)]


class Stop(nnlo.Callback):
    """Asks for a stop after the first validation."""

    def on_test_end(self, logs: dict[str, Any]) -> None:
        self.manager.stop("the test resumes from here")


def make_row(number: int, generator: torch.Generator, pixels: tuple[int, ...] = ()) -> Sample:
    values = 1 + torch.randn(INPUTS, *pixels, generator=generator)
    return torch.cat([torch.full((1, *pixels), float(number)), values]), values[:CLASSES].argmax(0)


def make_image(number: int, generator: torch.Generator) -> Sample:
    """Some pixels have no label. In the second batch, that holds for all pixels of a team's last rank."""
    image, labels = make_row(number, generator, (2, 3))
    labels[0, : number % 4] = IGNORED
    if BATCH + 4 <= number < 2 * BATCH:
        labels[:] = IGNORED
    return image, labels


def make_event(number: int, generator: torch.Generator) -> Sample:
    """Three hits, each with a label."""
    return default_collate([make_row(number, generator) for _ in range(3)])


def join_hits(events: list[Sample]) -> Sample:
    hits, labels = zip(*events, strict=True)
    return torch.cat(hits), torch.cat(labels)


@dataclass(frozen=True)
class Feature:
    """A training, apart from its mode and its layout.

    Attributes:
        class_weights: The weights of `nn.CrossEntropyLoss`.
        has_norm: Whether the model begins with BatchNorm.
        make_layer: Builds the hidden layer of a model without BatchNorm.
        has_early_best: Whether the validation data have a class of their own, so that training makes their loss worse.
        rate_factors: What a callback multiplies the learning rate by, for one epoch after another.
        options: Further options of `fit`.
        interruption: The options of a first call of `fit`, which a second call resumes.
        cuts_epoch: Whether the history closes an epoch at the interruption, and so has other means than without.
    """

    name: str
    make_sample: Callable[[int, torch.Generator], Sample] = make_row
    collate: Callable[[list[Sample]], Any] = default_collate
    samples: int = 4 * BATCH
    epochs: int = 2
    class_weights: tuple[float, ...] | None = None
    has_norm: bool = False
    make_layer: MakeLayer = nn.Linear
    has_early_best: bool = False
    rate_factors: tuple[float, ...] = (1.0,)
    options: dict[str, Any] = field(default_factory=dict, compare=False)
    interruption: Callable[[], dict[str, Any]] | None = None
    cuts_epoch: bool = False

    def make_model(self) -> Network:
        """The same model on every rank."""
        torch.manual_seed(0)
        if not self.has_norm:
            return Network(make_layer=self.make_layer)
        return Network(nn.BatchNorm2d(INPUTS))

    def make_loaders(self) -> tuple[DataLoader, DataLoader]:
        """The training data and the validation data."""
        generator = torch.Generator().manual_seed(1)
        train, val = ([self.make_sample(k, generator) for k in range(count)] for count in (self.samples, BATCH + 3))
        if self.has_early_best:
            train = [(x, label.clamp(max=1)) for x, label in train]
            val = [(x, torch.tensor(2)) for x, _ in val]
        return DataLoader(train, BATCH, collate_fn=self.collate), DataLoader(val, BATCH, collate_fn=self.collate)

    def make_loss(self) -> nn.CrossEntropyLoss:
        return nn.CrossEntropyLoss(torch.tensor(self.class_weights) if self.class_weights else None)

    def make_callbacks(self, rate: float) -> list[nnlo.Callback]:
        return [SetRate(rate, self.rate_factors)] if len(self.rate_factors) > 1 else []


FEATURES = [
    # The last batch has fewer rows than a team has ranks, and the second worker has no batch beside it.
    Feature("class_weights_short_batch", samples=4 * BATCH + 1, class_weights=(0.2, 1.0, 5.0)),
    Feature("pixels", make_image, has_norm=True),
    Feature("collated", make_event, join_hits),
    # A late rate is a race, so it gets several chances.
    Feature("set_rate", epochs=6, rate_factors=(1.0, 0.1)),
    # Training ends at the second validation, which lies within the first epoch in every mode.
    Feature("stop", samples=MOST_SAMPLES, options={"validate_every": 4}, interruption=lambda: {"callbacks": [Stop()]}),
]
#: Other ways to end a run that is resumed. Each takes two trainings, so they run with one master only.
ENDINGS = [
    Feature("rounds", samples=8 * BATCH, interruption=lambda: {"rounds": 1, "epochs": None}, cuts_epoch=True),
    Feature("extended", interruption=lambda: {"epochs": 1}),
]
#: Kinds of model. A first call ends with the best weights of two epochs, and a second call resumes from the last ones.
KINDS = [
    Feature(
        name,
        epochs=3,
        make_layer=layer,
        has_early_best=True,
        interruption=lambda: {"epochs": 2, "restore_best_weights": True},
    )
    for name, layer in LAYERS.items()
]
