"""The GAN for showers in a calorimeter, whose discriminator also judges a shower's energy and the sum of its cells.

At a size of 25 these are the published networks, with 872,808 and 73,402 parameters. Other sizes have two convolutions
in each network, which a CPU can train.

Files have the showers as `X` (N, size, size, size, 1), and a group `y` with ones,
the primary energies in units of 100 GeV and the sums of the cells, in alphabetical order.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.data.prepare.showers import ENERGIES, SIZE, response
from nnlo.errors import OptionsError
from nnlo.model.inputs import forward
from nnlo.models._adversarial import (
    CallsGenerator,
    Gan,
    cross_entropy,
    descend,
    describe_network,
    discriminate,
    running_statistics,
)
from nnlo.models._checks import non_negative, one_of, share, whole
from nnlo.models._shower_error import ShowerError, profiles_of
from nnlo.reporting.plots.style import COLORS

PUBLISHED_SIZE = 25
SLOPE = 0.3
#: The probability with which the discriminator is trained on the wrong answer.
FLIP = 0.05
#: The showers that the picture is made of.
DRAWN_SAMPLES = 1000

Batch = tuple[Tensor, Sequence[Tensor]]


def _convolution(before: int, after: int, kernel: Any, padding: Any = 0) -> list[nn.Module]:
    """A convolution with its activation, and the batch normalisation that follows that."""
    return [nn.Conv3d(before, after, kernel, padding=padding), nn.LeakyReLU(SLOPE), nn.BatchNorm3d(after, eps=1e-3)]


class Generator(nn.Module):
    """Noise (N, latent_size) and energies (N,) to showers (N, 25, 25, 25, 1)."""

    def __init__(self, latent_size: int) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(latent_size, 8 * 7 * 7 * 8),
            nn.Unflatten(1, (8, 7, 7, 8)),
            nn.ZeroPad3d((3, 4, 2, 3, 2, 3)),  # so that the even kernel keeps the size
            *_convolution(8, 64, (6, 6, 8)),
            nn.Upsample(scale_factor=2),
            *_convolution(64, 6, (6, 5, 8), padding=(2, 2, 0)),
            nn.Upsample(scale_factor=(2, 2, 3)),
            nn.Conv3d(6, 6, (3, 3, 8), padding=(1, 0, 3)),
            nn.LeakyReLU(SLOPE),
            nn.Conv3d(6, 1, 2, bias=False),
            nn.ReLU(),
        )

    def forward(self, noise: Tensor, energies: Tensor) -> Tensor:
        showers: Tensor = self.layers(noise * energies.unsqueeze(1))
        return showers.movedim(1, -1)


class SmallGenerator(nn.Module):
    """The same for any size. Its layers give the logarithm of each cell's share of the energy, to learn sooner."""

    def __init__(self, latent_size: int, size: int) -> None:
        super().__init__()
        side = size // 2 + 1
        self.layers = nn.Sequential(
            nn.Linear(latent_size + 1, 8 * side**3),
            nn.Unflatten(1, (8, side, side, side)),
            *_convolution(8, 8, 3, padding=1),
            nn.Upsample(size=size + 1),
            nn.Conv3d(8, 1, 2, bias=False),
        )

    def forward(self, noise: Tensor, energies: Tensor) -> Tensor:
        inputs = torch.cat([noise / noise.shape[1] ** 0.5, energies.log().unsqueeze(1)], dim=1)
        shares: Tensor = self.layers(inputs).movedim(1, -1).exp()
        return shares * energies.reshape(-1, 1, 1, 1, 1) / shares.shape[1] ** 3


class Logarithm(nn.Module):
    """The logarithms of cells, which level off for the faintest; with them a discriminator sees a shower's edges."""

    def forward(self, cells: Tensor) -> Tensor:
        return torch.log(cells * cells.shape[-1] ** 3 + 0.1)


class Discriminator(nn.Module):
    """Showers to (N, 3): the logit that each is real, its primary energy, and the sum of its cells."""

    def __init__(self, size: int, dropout: float) -> None:
        super().__init__()
        if size == PUBLISHED_SIZE:
            layers = [nn.Conv3d(1, 32, 5, padding=2), nn.LeakyReLU(SLOPE), nn.Dropout(dropout)]
            for channels, padding in ((32, 2), (8, 2), (8, 1)):
                layers += [*_convolution(channels, 8, 5, padding), nn.Dropout(dropout)]
            layers.append(nn.AvgPool3d(2))
            side = 11
        else:
            layers = [Logarithm(), nn.Conv3d(1, 16, 4, stride=2, padding=1), nn.LeakyReLU(SLOPE), nn.Dropout(dropout)]
            layers += [nn.Conv3d(16, 8, 3, padding=1), nn.LeakyReLU(SLOPE), nn.Dropout(dropout)]
            side = size // 2
        self.layers = nn.Sequential(*layers, nn.Flatten())
        self.classification = nn.Linear(8 * side**3, 1)
        self.energy = nn.Linear(8 * side**3, 1)

    def forward(self, showers: Tensor) -> Tensor:
        features = self.layers(showers.movedim(-1, 1))
        sums = showers.flatten(1).sum(1, keepdim=True)
        return torch.cat([self.classification(features), self.energy(features), sums], dim=1)


class CalorimeterGan(Gan):
    """Both networks; `loss_weights` are those of the three heads."""

    def __init__(self, size: int, latent_size: int, dropout: float, loss_weights: Sequence[float]) -> None:
        generator = Generator(latent_size) if size == PUBLISHED_SIZE else SmallGenerator(latent_size, size)
        super().__init__(generator, Discriminator(size, dropout), latent_size)
        self.size = size
        self.loss_weights = tuple(loss_weights)

    def generate(self, real: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """As many showers as `real` has, their random energies, and the sums that their cells should have."""
        energies = real.new_empty(len(real)).uniform_(*ENERGIES)
        return self.generator(self.random_noise(real), energies), energies, energies * response(energies)

    def losses(self, is_real: Tensor | bool, showers: Tensor, energies: Tensor, sums: Tensor) -> Tensor:
        """The weighted sum of the losses of the discriminator's three heads for these targets, and then the three."""
        logits, found_energies, found_sums = discriminate(self, showers).unbind(1)
        parts = [
            cross_entropy(logits, is_real),
            _percent_error(found_energies, energies),
            _percent_error(found_sums, sums),
        ]
        return torch.stack([torch.stack(parts) @ parts[0].new_tensor(self.loss_weights), *parts])

    def unpack(self, batch: Batch) -> tuple[Tensor, Tensor, Tensor]:
        """The showers, energies and sums in a batch. Raises OptionsError if it is not of showers of this size."""
        showers, labels = batch
        cells = tuple(showers.shape[1:])
        if cells not in ((self.size,) * 3, (self.size,) * 3 + (1,)):
            fix = f"give --model-params size={cells[0]}" if _side_of(showers) else "name cubes with --features-name"
            raise OptionsError(f"model 'gan3d' is for showers of {self.size} cells a side, not {cells}: {fix}")
        if isinstance(labels, Tensor) or len(labels) != 3:
            raise OptionsError(
                "model 'gan3d' needs labels of ones, energies and sums: name their group (--labels-name)"
            )
        return showers.reshape(-1, *cells[:3], 1), labels[1].flatten().to(showers), labels[2].flatten().to(showers)


class ShowerSampler(CalorimeterGan, CallsGenerator):
    """The GAN whose call turns noise (N, latent_size) and energies (N,) into showers (N, size, size, size, 1)."""

    def forward(self, noise: Tensor, energies: Tensor) -> Tensor:  # type: ignore[override]
        showers: Tensor = self.generator(noise, energies)
        return showers


def _percent_error(values: Tensor, targets: Tensor) -> Tensor:
    return 100 * ((values - targets).abs() / targets.abs().clamp(min=1e-7)).mean()


def _side_of(showers: Any) -> int | None:
    """The cells a side of an array or a dataset of showers; None if they are no cubes."""
    cells = tuple(getattr(showers, "shape", ()))[1:]
    return cells[0] if cells and cells in (cells[:1] * 3, cells[:1] * 3 + (1,)) else None


def get_model(
    size: int = SIZE,
    latent_size: int = 200,
    discr_drop_out: float = 0.2,
    gen_weight: float = 2.0,
    aux_weight: float = 0.1,
    ecal_weight: float = 0.1,
    network: str = "discriminator",
) -> nn.Module:
    """The GAN for showers of `size` cells a side, which is taken from the training files unless it is given.

    The weights are those of the losses for real or fake, for the energy, and for the sum of the cells.
    `network` is what a call of the model runs, and so --predict and --export: "discriminator" or "generator".
    """
    name = "gan3d"
    weights = {"gen_weight": gen_weight, "aux_weight": aux_weight, "ecal_weight": ecal_weight}
    kind = one_of(name, "network", network, {"discriminator": CalorimeterGan, "generator": ShowerSampler})
    return kind(
        whole(name, "size", size, 4),
        whole(name, "latent_size", latent_size, 1),
        share(name, "discr_drop_out", discr_drop_out),
        [non_negative(name, key, value) for key, value in weights.items()],
    )


def get_features() -> str:
    return "X"


def get_labels() -> str:
    return "y"


def get_optimizer(model: CalorimeterGan) -> list[torch.optim.Optimizer]:
    networks = (model.discriminator, model.generator)
    return [torch.optim.RMSprop(network.parameters(), lr=1e-3, alpha=0.9) for network in networks]


def training_step(model: CalorimeterGan, batch: Batch, optimizers: Sequence[torch.optim.Optimizer]) -> dict[str, Any]:
    """A step of the discriminator on the real showers and one on generated ones, then two of the generator."""
    real = model.unpack(batch)
    showers = real[0]
    with torch.no_grad(), running_statistics(model.generator):
        fake = model.generate(showers)
    d_losses = []
    for is_real, samples in ((True, real), (False, fake)):
        is_flipped = torch.rand(len(showers), device=showers.device) < FLIP
        d_losses.append(model.losses(is_flipped ^ is_real, *samples))
        descend(optimizers[0], model.discriminator, d_losses[-1][0])
    g_losses = []
    with running_statistics(model.discriminator):
        for _ in range(2):
            g_losses.append(model.losses(True, *model.generate(showers)))
            descend(optimizers[1], model.generator, g_losses[-1][0])
    return _name_losses(g_losses, d_losses)


def validation_step(model: CalorimeterGan, batch: Batch) -> dict[str, Any]:
    """Generates a shower of the same energy for each real one, and flips no labels."""
    showers, energies, sums = model.unpack(batch)
    fake = model.generator(model.fixed_noise(showers), energies), energies, energies * response(energies)
    d_losses = [model.losses(True, showers, energies, sums), model.losses(False, *fake)]
    return {**_name_losses([model.losses(True, *fake)], d_losses), "output": fake[0], "labels": (showers, energies)}


def predict_step(model: CalorimeterGan, features: Any) -> Any:
    """The discriminator's verdicts on showers, or a generated shower for each primary energy."""
    if not isinstance(model, ShowerSampler):
        return forward(model, features)
    if not isinstance(features, Tensor) or features.numel() != len(features):
        raise OptionsError(
            "model 'gan3d' generates a shower for each primary energy: name a dataset with one number in each row, "
            "as by --features-name y/b"
        )
    energies = features.flatten().to(next(model.parameters()))
    if not (energies > 0).all():
        raise OptionsError("model 'gan3d' needs primary energies above 0, in units of 100 GeV: check --features-name")
    return model(model.random_noise(energies), energies)


def _export_inputs(model: CalorimeterGan) -> tuple[Tensor, Tensor] | None:
    if not isinstance(model, ShowerSampler):
        return None
    weights = next(model.parameters())
    return weights.new_zeros(2, model.latent_size), weights.new_ones(2)


def _name_losses(g_losses: list[Tensor], d_losses: list[Tensor]) -> dict[str, Tensor]:
    """The means of each network's loss, and of its part for real or fake; "loss" is the generator's."""
    means = torch.cat([torch.stack(losses).detach().mean(0)[:2] for losses in (g_losses, d_losses)])
    return dict(zip(("loss", "g_classification", "d_loss", "d_classification"), means, strict=True))


def draw(model: CalorimeterGan, batches: Iterable[Batch], figure: Any) -> None:
    """The mean profiles of real and generated showers along the three axes, and their sums against the energy."""
    parts = []
    for showers, energies, _ in map(model.unpack, batches):
        fake = model.generator(model.fixed_noise(showers), energies)
        parts.append((energies, profiles_of(showers), profiles_of(fake)))
        if sum(len(part[0]) for part in parts) >= DRAWN_SAMPLES:
            break
    energies, *both = (torch.cat(column) for column in zip(*parts, strict=True))
    *panels, response_panel = figure.subplots(2, 2).flat
    for label, profiles, color, offset in zip(("real", "generated"), both, COLORS, (-0.2, 0.2), strict=False):
        for panel, title, profile in zip(panels, ("x", "y", "z, the depth"), profiles.mean(0), strict=True):
            panel.bar(torch.arange(model.size) + offset, profile, width=0.4, color=color, label=label)
            panel.set(title=f"Mean profile along {title}", xlabel="layer", ylabel="energy")
        response_panel.scatter(energies, profiles[:, 0].sum(1), s=5, color=color, alpha=0.5, linewidths=0)
    response_panel.set(title="Sum of the cells", xlabel="primary energy (100 GeV)", ylabel="energy")
    panels[0].legend()


def _params_from_data(features: Any, labels: Any) -> dict[str, int]:
    return {"size": size} if (size := _side_of(features)) else {}


def _parameter_range() -> list[Any]:
    from skopt.space import Categorical, Integer, Real

    return [
        Integer(50, 400, name="latent_size"),
        Real(0.0, 0.8, name="discr_drop_out"),
        Categorical([1, 2, 5, 6, 8], name="gen_weight"),
        Categorical([0.1, 0.2, 1.0, 2.0, 10.0], name="aux_weight"),
        Categorical([0.1, 0.2, 1.0, 2.0, 10.0], name="ecal_weight"),
    ]


get_model.defaults = {"mode": "allreduce", "lr": 1e-3, "batch": 16, "epochs": 5}  # type: ignore[attr-defined]
get_model.data_sets = ("showers",)  # type: ignore[attr-defined]
get_model.params_from_data = _params_from_data  # type: ignore[attr-defined]
get_model.metrics = [ShowerError]  # type: ignore[attr-defined]
get_model.figure_of_merit = "val_shower_error"  # type: ignore[attr-defined]
get_model.output_params = ("network",)  # type: ignore[attr-defined]
get_model.export_inputs = _export_inputs  # type: ignore[attr-defined]
get_model.describe_output = describe_network  # type: ignore[attr-defined]
get_model.draw = draw  # type: ignore[attr-defined]
get_model.parameter_range = _parameter_range  # type: ignore[attr-defined]
