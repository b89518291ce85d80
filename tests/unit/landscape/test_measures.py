"""The measures of a minimum against the dense Hessian, closed forms and plain losses."""

from __future__ import annotations

import asyncio
import copy
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from nnlo import landscape
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, OptionsError
from nnlo.landscape.measures import lanczos
from nnlo.landscape.objective import filter_direction, read_point

X = torch.randn(23, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = torch.arange(23) % 3
SMALL = {"batch": 10, "points": 3, "grid": 3}


def network(seed: int = 0, *middle: nn.Module) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 5), *(middle or [nn.Tanh()]), nn.Linear(5, 3)).double()


def plain_loss(model: nn.Module) -> float:
    return F.cross_entropy(copy.deepcopy(model).eval()(X), Y).item()


def dense_hessian(model: nn.Module, loss: Any) -> tuple[Tensor, Tensor]:
    model = copy.deepcopy(model).eval()
    named = {name: tensor for name, tensor in model.named_parameters() if tensor.requires_grad}
    weights = parameters_to_vector(named.values()).detach()

    def function(vector: Tensor) -> Tensor:
        parts = zip(named.items(), vector.split([tensor.numel() for tensor in named.values()]), strict=True)
        return loss(functional_call(model, {name: part.view_as(like) for (name, like), part in parts}, X), Y)

    return torch.autograd.functional.hessian(function, weights), weights


def test_lanczos_stops_when_its_space_is_exhausted() -> None:
    async def multiply(vector: Tensor) -> Tensor:
        return torch.tensor([5.0, 5, 2, 2, 2, -7]) * vector

    ritz = asyncio.run(lanczos(multiply, torch.ones(6, dtype=torch.float64), 6))
    assert ritz.values == pytest.approx([5, 2, -7])
    assert ritz.weights == pytest.approx([1 / 3, 1 / 2, 1 / 6])


@pytest.mark.parametrize(
    "loss", [F.cross_entropy, nn.CrossEntropyLoss(torch.tensor([1.0, 5, 0.2]).double())], ids=["plain", "weighted"]
)
def test_curvature_is_that_of_the_dense_hessian(loss: Any) -> None:
    model = network(0, nn.BatchNorm1d(5), nn.Tanh(), nn.Dropout())
    model(X)
    model[0].bias.requires_grad_(False)
    before = copy.deepcopy(model.state_dict())
    hessian, weights = dense_hessian(model, loss)
    found = landscape.analyze(model, loss, (X, Y), measure="spectrum,trace,scaled", batch=10)
    exact = torch.linalg.eigvalsh(hessian).flip(0).tolist()
    assert found["parameters"] == len(weights)
    assert found["eigenvalues"] == pytest.approx(exact[:5], rel=1e-8)
    assert found["smallest_eigenvalue"] == pytest.approx(exact[-1], rel=1e-8)
    assert found["scaled_eigenvalue"] == pytest.approx(torch.linalg.eigvalsh(weights * hessian * weights[:, None])[-1])
    error = float((2 * (hessian.square().sum() - hessian.diag().square().sum()) / 30).sqrt())
    assert found["trace"] == pytest.approx(sum(exact), abs=3 * error)
    assert found["trace_error"] == pytest.approx(error, rel=0.5)
    density = found["density"]
    assert sum(density["density"]) * (density["x"][1] - density["x"][0]) == pytest.approx(1, rel=1e-4)
    assert model.training
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


def test_a_diagonal_quadratic_has_its_closed_forms() -> None:
    model = nn.Linear(3, 1, bias=False).double()
    nn.init.zeros_(model.weight)

    def step(module: nn.Linear, batch: Any) -> Tensor:
        return (torch.tensor([1.0, 2, 3]) * module.weight**2).sum() / 2

    assert landscape.sharpness(model, None, (X, Y), step=step) == pytest.approx(3e-4)
    assert landscape.trace(model, None, (X, Y), step=step, probes=2) == pytest.approx((6, 0))
    assert landscape.eigenvalues(model, None, (X, Y), step=step) == pytest.approx([3, 2, 1])


def test_softmax_regression_at_zero() -> None:
    model = nn.Linear(4, 3, bias=False).double()
    nn.init.zeros_(model.weight)
    largest = torch.linalg.eigvalsh(X.T @ X / len(X))[-1].item()
    assert landscape.eigenvalues(model, "categorical_crossentropy", (X, Y), 1) == pytest.approx([largest / 3])


def test_rescaling_layers_changes_neither_the_scaled_eigenvalue_nor_the_slice() -> None:
    model, rescaled = network(0, nn.ReLU()), network(0, nn.ReLU())
    rescaled[0].weight.data *= 4
    rescaled[0].bias.data *= 4
    rescaled[2].weight.data /= 4
    options = {"measure": "spectrum,scaled,slice", "lanczos_steps": 20, **SMALL}
    first = landscape.analyze(model, F.cross_entropy, (X, Y), others=[rescaled], **options)
    second = first["others"][0]
    assert second["eigenvalues"][0] > 2 * first["eigenvalues"][0]
    assert second["scaled_eigenvalue"] == pytest.approx(first["scaled_eigenvalue"])
    assert second["slice"]["loss"] == pytest.approx(first["slice"]["loss"])
    assert first["slice"]["loss"][1] == pytest.approx(plain_loss(model))


def test_each_filter_of_a_direction_is_as_long_as_the_weights() -> None:
    model = nn.Sequential(nn.Conv1d(2, 3, 2), nn.ConvTranspose1d(3, 4, 2, bias=False)).double()
    names = [name for name, _ in model.named_parameters()]
    moved = copy.deepcopy(model)
    vector_to_parameters(filter_direction(model, read_point(model), names, torch.Generator()), moved.parameters())
    assert not moved[0].bias.any()
    for layer, axes in ((0, (1, 2)), (1, (0, 2))):
        torch.testing.assert_close(moved[layer].weight.norm(dim=axes), model[layer].weight.norm(dim=axes))


def test_the_filters_of_a_keras_kernel_are_on_its_last_axis() -> None:
    model = nn.Module()
    model.register_parameter("0_kernel", nn.Parameter(X))
    direction = filter_direction(model, read_point(model), ["0_kernel"], torch.Generator())
    torch.testing.assert_close(direction.view_as(X).norm(dim=0), X.norm(dim=0))


def test_a_path_interpolates_the_statistics_of_batchnorm() -> None:
    start, end, middle = (network(seed, nn.BatchNorm1d(5), nn.Tanh()) for seed in range(3))
    end(10 * X)
    middle.load_state_dict({name: (value + end.state_dict()[name]) / 2 for name, value in start.state_dict().items()})
    (path,) = landscape.analyze(start, F.cross_entropy, (X, Y), others=[end], measure="path", **SMALL)["paths"]
    losses = [plain_loss(model) for model in (start, middle, end)]
    assert path["t"] == [-0.5, 0, 0.5, 1, 1.5]
    assert path["loss"][1:4] == pytest.approx(losses)
    assert np.isfinite(path["loss"]).all()
    assert path["barrier"] == pytest.approx(max(0, losses[1] - (losses[0] + losses[2]) / 2))


def test_snapshots_within_one_plane_are_reproduced() -> None:
    origin, first, second = (parameters_to_vector(network(seed).parameters()).detach() for seed in range(3))
    vectors = torch.stack([origin + a * first + b * second for a, b in ((0, 0), (1, 0), (1, 2), (-1, 1))])
    models = [network() for _ in vectors]
    for model, vector in zip(models, vectors, strict=True):
        vector_to_parameters(vector, model.parameters())
    runs = {"a": models[:3], "b": models[3:]}
    plane = landscape.analyze(models[0], F.cross_entropy, (X, Y), runs=runs, measure="plane", **SMALL)["plane"]
    places = torch.tensor(
        [p for run in plane["trajectories"] for p in zip(run["x"], run["y"], strict=True)], dtype=X.dtype
    )
    assert sum(plane["explained_variance"]) == pytest.approx(1)
    torch.testing.assert_close(torch.cdist(places, places), torch.cdist(vectors, vectors))
    assert plane["trajectories"][0]["loss"] == pytest.approx([plain_loss(model) for model in models[:3]])
    axes = torch.linalg.lstsq(places, vectors - vectors.mean(0)).solution
    vector_to_parameters(vectors.mean(0) + plane["x"][2] * axes[0] + plane["y"][0] * axes[1], models[0].parameters())
    assert plane["loss"][0][2] == pytest.approx(plain_loss(models[0]))


def test_more_ranks_than_batches_give_the_same() -> None:
    options = {"others": [network(1)], "lanczos_steps": 5, "probes": 2, "ascent_steps": 2, **SMALL}
    alone, shared = (
        landscape.analyze(network(), F.cross_entropy, (X, Y), (X[:7], Y[:7]), comm=VirtualWorld(ranks), **options)
        for ranks in (1, 4)
    )
    for name in ("eigenvalues", "trace", "trace_error", "sharpness", "scaled_eigenvalue", "barrier", "gap"):
        assert shared[name] == pytest.approx(alone[name], rel=1e-9)
    assert shared["surface"] == alone["surface"]
    assert alone["gap"] == pytest.approx(F.cross_entropy(network()(X[:7]), Y[:7]).item() - plain_loss(network()))


class Recurrent(nn.LSTM):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x)[0]


def test_attention_and_recurrent_layers_are_differentiated_twice() -> None:
    torch.manual_seed(0)
    attention = nn.TransformerEncoderLayer(2, 1, 4, batch_first=True)
    model = nn.Sequential(nn.Unflatten(1, (2, 2)), attention, Recurrent(2, 2, batch_first=True), nn.Flatten())
    single = landscape.eigenvalues(model, F.cross_entropy, (X.float(), Y), 1, lanczos_steps=4)
    assert landscape.eigenvalues(model.double(), F.cross_entropy, (X, Y), 1, lanczos_steps=4) == pytest.approx(
        single, rel=1e-3
    )


class Once(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        return 2 * x

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return 2 * gradient


def test_what_cannot_be_measured_is_refused() -> None:
    model = network()
    with pytest.raises(OptionsError, match=r"no second derivative.*--measure"):
        landscape.trace(model, lambda output, y: F.cross_entropy(Once.apply(output), y), (X, Y))
    with pytest.raises(DataError, match="span no plane"):
        landscape.analyze(model, F.cross_entropy, (X, Y), runs={"a": [model, network(1)]})
    with pytest.raises(OptionsError, match="--grid must be odd"):
        landscape.analyze(model, F.cross_entropy, (X, Y), grid=4)
    model[0].bias.data.fill_(torch.nan)
    with pytest.raises(DataError, match="the loss is nan"):
        landscape.sharpness(model, F.cross_entropy, (X, Y))
