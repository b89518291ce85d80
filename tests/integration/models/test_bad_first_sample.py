"""An inf or a NaN among the samples that the probes see decides nothing: training only skips their batch."""

from __future__ import annotations

import copy
import math
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.manager.setup import probe

BATCH = 8
SGD = {"optimizer": "sgd", "lr": 0.1, "batch": BATCH, "epochs": 1, "shuffle": False, "verbose": False}


class Root(nn.Module):
    """Makes a NaN of a finite sample."""

    def forward(self, x: Tensor) -> Tensor:
        return (x + 10).sqrt()


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(Root(), nn.BatchNorm1d(4), nn.Linear(4, 1))


def make_data(feature: float | None = None, label: float | None = None) -> tuple[Tensor, Tensor]:
    x = torch.randn(4 * BATCH, 4, generator=torch.Generator().manual_seed(1))
    y = (x[:, :1] > 0).float()
    if feature is not None:
        x[0, 0] = feature
    if label is not None:
        y[0] = label
    return x, y


@pytest.mark.parametrize(
    ("mode", "value"), [("allreduce", math.nan), ("downpour", math.inf), ("allreduce", -20.0), ("dsgd", math.nan)]
)
def test_weights_and_buffers_are_those_of_a_loop_without_the_first_batch(mode: str, value: float) -> None:
    x, y = make_data(value)
    model = make_model()
    reference = copy.deepcopy(model)
    optimizer = torch.optim.SGD(reference.parameters(), lr=0.1)
    for features, labels in zip(x.split(BATCH)[1:], y.split(BATCH)[1:], strict=True):
        optimizer.zero_grad()
        F.mse_loss(reference(features), labels).backward()
        optimizer.step()
    nnlo.fit(model, (x, y), loss="mse", mode=mode, comm=VirtualWorld(2), **SGD)
    torch.testing.assert_close(dict(model.named_parameters()), dict(reference.named_parameters()))
    torch.testing.assert_close(model[1].running_mean, reference[1].running_mean)
    torch.testing.assert_close(model[1].running_var, reference[1].running_var)


def test_logits_are_recognised() -> None:
    def loss(output: Tensor, labels: Tensor) -> Tensor:
        return F.binary_cross_entropy_with_logits(output, labels)

    def list_accuracies(**options: Any) -> list[float]:
        options |= {**SGD, "epochs": 4}
        history = nnlo.fit(make_model(), make_data(math.nan), loss=loss, metrics=["acc"], **options)
        return [entry["acc"] for entry in history["epochs"]]

    assert list_accuracies() == list_accuracies(output_kind="logits") != list_accuracies(output_kind="probabilities")


def squared_mean(output: Tensor, labels: Tensor) -> Tensor:
    return (output - labels).mean().square()


def masked_mean(output: Tensor, labels: Tensor) -> Tensor:
    is_known = labels.isfinite()
    return F.mse_loss(output[is_known], labels[is_known])


def mean(output: Tensor, labels: Tensor) -> Tensor:
    return (output - labels).square().mean()


@pytest.mark.parametrize(
    ("loss", "bad", "is_mean"),
    [
        (squared_mean, {"feature": math.nan}, False),
        (squared_mean, {"label": math.nan}, False),
        (mean, {"feature": math.nan}, True),
        (masked_mean, {"label": math.nan}, False),
        (masked_mean, {"feature": math.nan, "label": math.nan}, False),
    ],
)
def test_only_a_loss_that_is_no_mean_is_warned_of(
    loss: Any, bad: dict[str, float], is_mean: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """The NaN labels that a loss masks have to reach its trial, since they show that it is no mean."""
    x, y = make_data(label=bad.get("label"))
    x[1, 0] = bad.get("feature", 0.0)
    torch.manual_seed(0)
    nnlo.fit(nn.Linear(4, 1), (x, y), loss=loss, mode="allreduce", comm=VirtualWorld(3), **SGD)
    assert ("is not a mean over samples" not in caplog.text) == is_mean


def test_a_metric_that_is_a_mean_gets_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    nnlo.fit(make_model(), make_data(), make_data(math.nan), loss="mse", metrics=[mean], **SGD)
    assert "is not a mean over samples" not in caplog.text


def test_a_checkpoint_resumes_whose_layout_the_nan_has_decided(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Releases up to 0.12.0 probed the samples as they were, and so kept BatchNorm's statistics out of the mean."""
    options = {**SGD, "loss": "mse", "checkpoint": tmp_path, "restore": "auto"}
    with monkeypatch.context() as earlier:
        earlier.setattr(probe, "replace_spoiling_values", lambda batches, _: batches)
        earlier.setattr(probe, "is_all_finite", lambda _: True)
        nnlo.fit(make_model(), make_data(math.nan), **options)
    for epochs in (2, 3):
        history = nnlo.fit(make_model(), make_data(math.nan), **options | {"epochs": epochs})
        assert len(history["epochs"]) == epochs
