"""What the GANs share: their two networks and optimizers, and noise that is fixed for each validation sample."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn


class Gan(nn.Module):
    """A generator that takes `latent_size` normal numbers, and a discriminator, which is what a call runs."""

    def __init__(self, generator: nn.Module, discriminator: nn.Module, latent_size: int) -> None:
        super().__init__()
        self.generator = generator
        self.discriminator = discriminator
        self.latent_size = latent_size

    def forward(self, samples: Tensor) -> Tensor:
        verdicts: Tensor = self.discriminator(samples)
        return verdicts

    def random_noise(self, real: Tensor) -> Tensor:
        """New noise (N, latent_size) for as many samples as `real` has."""
        return torch.randn(len(real), self.latent_size, dtype=real.dtype, device=real.device)

    def fixed_noise(self, real: Tensor) -> Tensor:
        """Noise whose rows are seeded by the real samples, and so do not depend on batches, their order or the run."""
        seeds = (zlib.crc32(sample.tobytes()) for sample in real.float().cpu().numpy())
        rows = [np.random.default_rng(seed).standard_normal(self.latent_size) for seed in seeds]
        return torch.from_numpy(np.stack(rows)).to(real)


class CallsGenerator(Gan):
    """The base of a GAN whose call runs the generator, for --predict and --export. It has the same weights."""


def discriminate(model: Gan, samples: Tensor) -> Tensor:
    """The discriminator's verdicts, whichever network a call of the model runs."""
    verdicts: Tensor = model.discriminator(samples) if isinstance(model, CallsGenerator) else model(samples)
    return verdicts


def describe_network(model: Gan) -> str | None:
    """Tells a user who expects samples that a prediction or an export is the discriminator's."""
    if isinstance(model, CallsGenerator):
        return None
    return "the discriminator: for the generator, add --model-params network=generator"


def cross_entropy(logits: Tensor, is_real: Tensor | bool) -> Tensor:
    """The mean binary cross entropy of a discriminator's verdicts."""
    return F.binary_cross_entropy_with_logits(logits, torch.as_tensor(is_real).to(logits).expand_as(logits))


def descend(optimizer: torch.optim.Optimizer, network: nn.Module, loss: Tensor) -> Tensor:
    """Take a step of the optimizer of `network`; no other parameter gets a gradient. Returns the loss, detached."""
    optimizer.zero_grad()
    torch.autograd.backward(loss, inputs=[parameter for parameter in network.parameters() if parameter.requires_grad])
    optimizer.step()
    return loss.detach()


@contextmanager
def running_statistics(network: nn.Module) -> Iterator[None]:
    """Let the network's batch normalisations use their running statistics, and keep them; dropout stays on."""
    layers = [layer for layer in network.modules() if isinstance(layer, nn.BatchNorm3d) and layer.training]
    for layer in layers:
        layer.eval()
    try:
        yield
    finally:
        for layer in layers:
            layer.train()
