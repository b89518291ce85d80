"""A team of three ranks with unequal parts trains as one worker and as a plain loop, with BatchNorm and any loss."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support.segmentation import LR, check_fit, contrastive, dice, make_loader, make_model

WHOLE = "computes each batch whole"
CLASS_WEIGHTS = torch.tensor([0.1, 5.0], dtype=torch.float64)
LOSSES = {
    "dice": dice,
    "contrastive": contrastive,
    "class weights": nn.CrossEntropyLoss(CLASS_WEIGHTS),
    "padded labels": nn.CrossEntropyLoss(),
    "smoothed labels": nn.CrossEntropyLoss(CLASS_WEIGHTS, label_smoothing=0.1),
    "sum": lambda output, labels: nn.functional.cross_entropy(output, labels, reduction="sum") / 100,
}


def check_team(model: nn.Module, loss: Any, is_padded: bool = False, **options: Any) -> None:
    check_fit(VirtualWorld(4), model, make_loader(is_padded), loss, n_processes=3, **options)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("has_norm", [True, False])
@pytest.mark.parametrize("name", LOSSES)
def test_a_team_equals_a_plain_loop(name: str, has_norm: bool, caplog: pytest.LogCaptureFixture) -> None:
    check_team(make_model(has_norm), LOSSES[name], is_padded=name == "padded labels")
    assert WHOLE not in caplog.text


@pytest.mark.parametrize("options", [{"mode": "allreduce"}, {"synchronous": True}, {"gather_loss": True}], ids=str)
def test_other_options_keep_that_result(options: dict[str, Any]) -> None:
    check_team(make_model(), dice, **options)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "options",
    [
        {"synchronous": True},
        {"mode": "allreduce", "sync_every": 2},
        {"mode": "local", "sync_every": 2},
        {"mode": "allreduce", "micro_batch": 3},
    ],
    ids=str,
)
def test_two_teams_equal_two_workers(options: dict[str, Any]) -> None:
    models = [make_model(), make_model()]
    for model, ranks in zip(models, (3, 1), strict=True):
        world = VirtualWorld(1 + 2 * ranks)
        settings = {"optimizer": "sgd", "lr": LR, "epochs": 2, "verbose": False, "seed": 0, **options}
        nnlo.fit(model, make_loader(), loss=dice, comm=world, n_processes=ranks, **settings)
    torch.testing.assert_close(models[0].state_dict(), models[1].state_dict(), rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("has_norm", [True, False])
@pytest.mark.parametrize("gathers", [True, False])
def test_a_step_gathers_or_is_computed_whole(gathers: bool, has_norm: bool, caplog: pytest.LogCaptureFixture) -> None:
    def step(model: nn.Module, batch: Any) -> Tensor:
        rows = model(batch[0]), batch[1]
        return dice(*(nnlo.gather(rows) if gathers else rows))

    check_team(make_model(has_norm), dice, step=step)
    assert caplog.text.count(WHOLE) == (not gathers)


class Branching(nn.Module):
    """Normalises only flagged images. In one batch, only the leader's part has any."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm2d(1, dtype=torch.float64)
        self.body = make_model()

    def forward(self, images: Tensor) -> Tensor:
        is_flagged = images[:, 0, 0, 0] > 0
        if is_flagged.any():
            images = images.index_put((is_flagged,), self.norm(images[is_flagged]))
        output: Tensor = self.body(images)
        return output


def test_a_batch_whose_parts_reach_different_layers_is_computed_whole() -> None:
    loader = make_loader()
    flags = loader.dataset.tensors[0][:, 0, 0, 0].abs_()  # type: ignore[attr-defined]
    flags[11:16] *= -1
    check_fit(VirtualWorld(4), Branching(), loader, dice, n_processes=3)


def test_a_part_that_is_not_finite_drops_the_batch() -> None:
    loader = make_loader()
    loader.dataset.tensors[0][15] = torch.inf  # type: ignore[attr-defined]
    models = [make_model(), make_model()]
    for model, ranks in zip(models, (3, 1), strict=True):
        options = {"mode": "downpour", "optimizer": "sgd", "lr": LR, "epochs": 2, "verbose": False}
        nnlo.fit(model, loader, loss=dice, comm=VirtualWorld(1 + ranks), n_processes=ranks, **options)
    torch.testing.assert_close(dict(models[0].named_parameters()), dict(models[1].named_parameters()))
    torch.testing.assert_close(models[0][1].running_var, models[1][1].running_var)  # type: ignore[index]


def test_a_team_resumes_to_the_same_weights(tmp_path: Path) -> None:
    options = {"loss": dice, "optimizer": "sgd", "lr": LR, "verbose": False, "seed": 0, "n_processes": 3}
    whole, resumed = make_model(), make_model()
    nnlo.fit(whole, make_loader(), comm=VirtualWorld(4), epochs=2, **options)
    nnlo.fit(copy.deepcopy(resumed), make_loader(), comm=VirtualWorld(4), epochs=1, checkpoint=tmp_path, **options)
    nnlo.fit(resumed, make_loader(), comm=VirtualWorld(4), epochs=2, restore=tmp_path, **options)
    torch.testing.assert_close(resumed.state_dict(), whole.state_dict(), rtol=0, atol=0)


def test_without_synchronised_layers_the_statistics_are_the_mean_over_the_parts() -> None:
    model = nn.Sequential(nn.BatchNorm2d(1), nn.Conv2d(1, 2, 1)).double()
    images, labels = next(iter(make_loader()))
    loader = DataLoader(TensorDataset(images, labels), len(images))
    options = {"optimizer": "sgd", "epochs": 1, "verbose": False, "n_processes": 3, "sync_batchnorm": False}
    nnlo.fit(model, loader, loss=nn.CrossEntropyLoss(CLASS_WEIGHTS), comm=VirtualWorld(4), **options)
    variance = sum(len(part) / len(images) * part.var((0, 2, 3)) for part in images.split(3))
    torch.testing.assert_close(model[0].running_var, 0.9 + 0.1 * variance)


def test_layers_are_not_synchronised_between_teams() -> None:
    with pytest.raises(OptionsError, match="needs workers that meet at each layer"):
        options = {"mode": "allreduce", "n_processes": 2, "sync_batchnorm": True, "verbose": False}
        nnlo.fit(make_model(), make_loader(), loss=dice, comm=VirtualWorld(5), **options)
