"""A small GAN that learns a ring of eight Gaussians: it brings its own data, and trains in seconds."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.model.inputs import forward
from nnlo.models._adversarial import CallsGenerator, Gan, cross_entropy, descend, describe_network, discriminate
from nnlo.models._checks import one_of, whole
from nnlo.reporting.plots.style import COLORS

MODES = 8
RADIUS = 2.0
DEVIATION = 0.1
TRAINING_SAMPLES = 25_600
VALIDATION_SAMPLES = 4_000
#: A mode counts if this share of all points lies within three deviations of its centre.
LEAST_SHARE = 0.02
DIRECTIONS = 32

Batch = tuple[Tensor, Any]


def _unit_vectors(count: int, turn: float) -> Tensor:
    """Vectors (count, 2) that are spread evenly over the angle `turn`."""
    angles = torch.arange(count) * turn / count
    return torch.stack([angles.cos(), angles.sin()], dim=1)


CENTRES = RADIUS * _unit_vectors(MODES, 2 * math.pi)


def sample_ring(count: int, seed: int) -> tuple[Tensor, Tensor]:
    """Points (count, 2), and the number of the Gaussian that each is from."""
    generator = torch.Generator().manual_seed(seed)
    modes = torch.arange(count) % MODES
    return CENTRES[modes] + DEVIATION * torch.randn(count, 2, generator=generator), modes


def get_datasets() -> tuple[Batch, Batch]:
    return sample_ring(TRAINING_SAMPLES, seed=0), sample_ring(VALIDATION_SAMPLES, seed=1)


def _dense_network(inputs: int, hidden: int, outputs: int) -> nn.Module:
    return nn.Sequential(
        nn.Linear(inputs, hidden),
        nn.LeakyReLU(0.2),
        nn.Linear(hidden, hidden),
        nn.LeakyReLU(0.2),
        nn.Linear(hidden, outputs),
    )


class PointSampler(CallsGenerator):
    """The GAN whose call turns noise (N, latent_size) into points (N, 2)."""

    def forward(self, noise: Tensor) -> Tensor:
        points: Tensor = self.generator(noise)
        return points


def get_model(
    latent_size: int = 8, generator_hidden: int = 64, discriminator_hidden: int = 64, network: str = "discriminator"
) -> nn.Module:
    """Two networks with two hidden layers each; the generator makes a point of `latent_size` normal numbers.

    `network` is what a call of the model runs, and so --predict and --export: "discriminator" or "generator".
    """
    kind = one_of("gan", "network", network, {"discriminator": Gan, "generator": PointSampler})
    latent = whole("gan", "latent_size", latent_size, 1)
    generator = _dense_network(latent, whole("gan", "generator_hidden", generator_hidden, 1), 2)
    discriminator = _dense_network(2, whole("gan", "discriminator_hidden", discriminator_hidden, 1), 1)
    return kind(generator, discriminator, latent)


def get_optimizer(model: Gan) -> list[torch.optim.Optimizer]:
    networks = (model.discriminator, model.generator)
    return [torch.optim.Adam(network.parameters(), lr=2e-3, betas=(0.5, 0.999)) for network in networks]


def training_step(model: Gan, batch: Batch, optimizers: Sequence[torch.optim.Optimizer]) -> dict[str, Tensor]:
    """A step of the discriminator, then one of the generator with the non-saturating loss, which is "loss"."""
    real, _ = batch
    fake = model.generator(model.random_noise(real))
    d_loss = descend(optimizers[0], model.discriminator, _discriminator_loss(model, real, fake.detach()))
    loss = descend(optimizers[1], model.generator, cross_entropy(discriminate(model, fake), True))
    return {"loss": loss, "d_loss": d_loss}


def validation_step(model: Gan, batch: Batch) -> dict[str, Tensor]:
    real, _ = batch
    fake = model.generator(model.fixed_noise(real))
    losses = {"loss": cross_entropy(discriminate(model, fake), True), "d_loss": _discriminator_loss(model, real, fake)}
    return {**losses, "output": fake, "labels": real}


def predict_step(model: Gan, features: Any) -> Any:
    """The discriminator's verdicts on points, or a generated point for each row, whatever the row holds."""
    if not isinstance(model, PointSampler):
        return forward(model, features)
    if not isinstance(features, Tensor):
        raise OptionsError("model 'gan' generates a point for each row of one dataset: name one (--features-name)")
    return model(model.random_noise(features.to(next(model.parameters()))))


def _export_inputs(model: Gan) -> tuple[Tensor] | None:
    if not isinstance(model, PointSampler):
        return None
    return (next(model.parameters()).new_zeros(2, model.latent_size),)


def _discriminator_loss(model: Gan, real: Tensor, fake: Tensor) -> Tensor:
    return cross_entropy(discriminate(model, real), True) + cross_entropy(discriminate(model, fake), False)


class Modes:
    """How many of the eight Gaussians the generator has found."""

    higher_is_better = True

    def reset(self) -> None:
        self._hits = torch.zeros(MODES, dtype=torch.int64)
        self._points = 0

    def update(self, fake: Tensor, real: Tensor) -> None:
        self._hits += ((fake.cpu().unsqueeze(1) - CENTRES).norm(dim=2) < 3 * DEVIATION).sum(0)
        self._points += len(fake)

    def compute(self) -> int:
        return int((self._hits >= LEAST_SHARE * self._points).sum())


class SlicedWasserstein:
    """The mean distance between the sorted projections of generated and of real points, over fixed directions."""

    higher_is_better = False

    def reset(self) -> None:
        self._batches: list[Tensor] = []

    def update(self, fake: Tensor, real: Tensor) -> None:
        self._batches.append(torch.stack([fake, real]).cpu())

    def compute(self) -> Tensor:
        projections = torch.cat(self._batches, dim=1).double() @ _unit_vectors(DIRECTIONS, math.pi).double().T
        fake, real = projections.sort(dim=1).values
        return torch.mean((fake - real).abs())


def draw(model: Gan, batches: Iterable[Batch], figure: Any) -> None:
    """Real and generated points side by side, with circles of three deviations around the centres."""
    from matplotlib.patches import Circle

    real = torch.cat([points for points, _ in batches])
    clouds = {"real": real, "generated": model.generator(model.fixed_noise(real))}
    panels = figure.subplots(1, 2, sharex=True, sharey=True)
    for panel, (title, points), color in zip(panels, clouds.items(), COLORS, strict=False):
        panel.scatter(*points.T, s=3, color=color, alpha=0.35, linewidths=0)
        for centre in CENTRES.tolist():
            panel.add_patch(Circle(centre, 3 * DEVIATION, fill=False, color="0.4", linewidth=0.7))
        panel.set(title=title, aspect="equal")


def _parameter_range() -> list[Any]:
    from skopt.space import Integer

    return [
        Integer(2, 32, name="latent_size"),
        Integer(16, 128, name="generator_hidden"),
        Integer(16, 128, name="discriminator_hidden"),
    ]


get_model.defaults = {"mode": "allreduce", "lr": 1e-3, "batch": 128, "epochs": 20}  # type: ignore[attr-defined]
get_model.metrics = [Modes, SlicedWasserstein]  # type: ignore[attr-defined]
get_model.figure_of_merit = "val_sliced_wasserstein"  # type: ignore[attr-defined]
get_model.output_params = ("network",)  # type: ignore[attr-defined]
get_model.export_inputs = _export_inputs  # type: ignore[attr-defined]
get_model.describe_output = describe_network  # type: ignore[attr-defined]
get_model.draw = draw  # type: ignore[attr-defined]
get_model.parameter_range = _parameter_range  # type: ignore[attr-defined]
