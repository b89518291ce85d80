"""What `fit` trains on the CPU, it trains on a device to the same result; what it refuses there, it refuses here."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import h5py
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import NnloError, OptionsError
from nnlo.keras.backend import import_keras
from nnlo.tensors.placement import move_module
from tests.support.hdf5 import copy_file
from tests.support.jobs import labelled

X, Y = map(torch.from_numpy, labelled(24))
WEIGHTS = torch.linspace(1, 2, 4)


def plain() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 7), nn.Tanh(), nn.Linear(7, 4))


class Rebound(nn.Module):
    """Moves its weights into a new buffer in each pass, as `flatten_parameters` does with cuDNN."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 4)

    def forward(self, x: Tensor) -> Tensor:
        if not x.is_cpu:
            with torch.no_grad():
                self.layer.weight.set_(self.layer.weight.clone())
        return self.layer(x)


class Keeping(nn.Module):
    """Keeps an activation, and has a tensor that it has not registered."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 4)
        self.scale = torch.linspace(1, 2, 4)

    def forward(self, x: Tensor) -> Tensor:
        self.last = self.layer(x)
        return self.last * self.scale


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.out = nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 4)
        self.second.weight = self.first.weight
        self.unused = nn.Linear(2, 2)

    def forward(self, x: Tensor) -> Tensor:
        return self.out(self.second(self.first(x).tanh()))


class Mutating(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(*plain())

    def forward(self, x: Tensor) -> Tensor:
        self[0].weight.data = self[0].weight.data.clamp(-0.2, 0.2)
        with torch.no_grad():
            self[2].weight.clamp_(-0.2, 0.2)
        return super().forward(x)


class Images(nn.Module):
    """Asserts what a device needs for its fast kernels."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Conv2d(2, 3, 2), nn.Linear(3, 4)
        self.to(memory_format=torch.channels_last)

    def forward(self, x: Tensor) -> Tensor:
        if not x.is_cpu:
            assert self.first.weight.is_contiguous(memory_format=torch.channels_last)
            assert not any(parameter.data_ptr() % 16 for parameter in self.parameters())
        return self.second(self.first(x.view(-1, 2, 2, 2)).flatten(1))


class Scaled(nn.Module):
    """A loss or metric with a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("scale", WEIGHTS.clone())

    def forward(self, output: Tensor, labels: Tensor) -> Tensor:
        return F.cross_entropy(output * self.scale, labels)


def step_with_numbers(model: nn.Module, batch: Any) -> dict[str, Any]:
    output = model(batch[0])
    return {"loss": F.cross_entropy(output, batch[1]), "size": output.abs().mean(), "rows": 3}


def changing_step(model: nn.Module, batch: Any) -> dict[str, Any]:
    """Its labels are classes only once it has changed them in place."""
    x, y = batch
    x[:, 0].mul_(2)
    y.data.sub_(10)
    output = model(x)
    return {"loss": F.cross_entropy(output, y), "output": output, "labels": y}


def manual_step(model: nn.Module, batch: Any, optimizers: Any) -> dict[str, Any]:
    for optimizer in optimizers:
        model.zero_grad()
        loss = F.cross_entropy(model(batch[0]), batch[1])
        loss.backward()
        optimizer.step()
    return {"loss": loss}


def two_optimizers(model: Any) -> list[torch.optim.Optimizer]:
    return [torch.optim.SGD(model[0].parameters(), lr=0.1), torch.optim.Adam(model[2].parameters(), lr=0.01)]


CASES: dict[str, tuple[Callable[[], nn.Module], dict[str, Any]]] = {
    "rebound": (Rebound, {}),
    "kept activation": (Keeping, {}),
    "tied and unused": (Tied, {"optimizer": "adamw", "lr": 0.01, "weight_decay": 0.5}),
    "changed parameters": (Mutating, {}),
    "channels last": (Images, {}),
    "loss with weights": (plain, {"loss": nn.CrossEntropyLoss(WEIGHTS, ignore_index=1), "sync_every": 2}),
    "modules": (plain, {"loss": Scaled(), "metrics": {"scaled": Scaled(), "auc": "auc", "f1": "f1"}}),
    "partial": (plain, {"loss": partial(F.cross_entropy, weight=WEIGHTS)}),
    "class weights": (plain, {"class_weights": "balanced", "ignore_label": 2}),
    "scheduler": (plain, {"scheduler": partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.5)}),
    "step scheduler": (
        plain,
        {
            "scheduler": partial(torch.optim.lr_scheduler.OneCycleLR, max_lr=0.3, total_steps=8),
            "scheduler_interval": "step",
        },
    ),
    "aggregate": (plain, {"aggregate": 3}),
    "numbers": (plain, {"step": step_with_numbers}),
    "changed batch": (plain, {"step": changing_step, "metrics": "acc", "data": (X, Y + 10)}),
    "manual": (plain, {"step": manual_step, "optimizer": two_optimizers}),
    "manual easgd": (plain, {"step": manual_step, "optimizer": two_optimizers, "mode": "easgd", "sync_every": 2}),
}


def fit(model: Any, device: object, data: Any = (X, Y), **options: Any) -> dict[str, float]:
    options = options if "optimizer" in options else {"optimizer": "sgd", "lr": 0.1, **options}
    val_data = copy_file(data) if isinstance(data, Path) else data
    history = nnlo.fit(model, data, val_data, batch=6, epochs=2, device=str(device), verbose=False, **options)
    assert history["devices"][-1] == str(device)
    last = history["epochs"][-1]
    return {name: value for name, value in last.items() if name.startswith("val_") or name in ("loss", "size", "rows")}


def assert_same_training(make: Callable[[], nn.Module], device: torch.device, **options: Any) -> None:
    here = make()
    there = copy.deepcopy(here)
    assert fit(there, device, **options) == pytest.approx(fit(here, "cpu", **options), rel=1e-4)
    torch.testing.assert_close(there.state_dict(), here.state_dict(), rtol=1e-3, atol=1e-5)


@pytest.mark.sampled(8)
@pytest.mark.parametrize("case", CASES)
def test_the_result_is_that_of_the_cpu(case: str, device: torch.device) -> None:
    make, options = CASES[case]
    assert_same_training(make, device, **options)


@pytest.mark.parametrize("options", [{"synchronous": True}, {"optimizer": None, "mode": "easgd"}], ids=str)
def test_changed_parameters_reach_a_master(options: dict[str, Any], device: torch.device) -> None:
    assert_same_training(Mutating, device, comm=VirtualWorld(3), **options)


def test_sample_weights(device: torch.device, tmp_path: Path) -> None:
    with h5py.File(tmp_path / "data.h5", "w") as file:
        file.update(features=X.numpy(), labels=Y.numpy(), weights=torch.linspace(0, 2, len(Y)).numpy())
    assert_same_training(plain, device, data=tmp_path / "data.h5", sample_weights_name="weights")


@pytest.mark.slow
def test_metrics_of_torchmetrics(device: torch.device) -> None:
    torchmetrics = pytest.importorskip("torchmetrics")
    assert_same_training(plain, device, metrics=[torchmetrics.HingeLoss("multiclass", num_classes=4)])


@pytest.mark.slow
def test_a_metric_within_the_model_knows_that_it_is_back_on_the_cpu(device: torch.device) -> None:
    torchmetrics = pytest.importorskip("torchmetrics")
    model = Tied()
    model.mean = torchmetrics.MeanMetric()
    fit(model, device)
    assert model.mean.device == torch.device("cpu")
    assert model.mean(3.0) == 3


def test_a_model_and_a_loss_that_are_on_the_device_stay_there(device: torch.device) -> None:
    here = Tied()
    there = move_module(copy.deepcopy(here), device)
    expected = fit(here, "cpu", loss=Scaled())
    assert fit(there, device, loss=Scaled().to(device)) == pytest.approx(expected, rel=1e-4)
    assert {parameter.device for parameter in there.parameters()} == {device}
    torch.testing.assert_close(there.state_dict(), here.state_dict(), check_device=False, rtol=1e-3, atol=1e-5)


@pytest.mark.parametrize("ranks", [None, 3], ids=["one process", "virtual ranks"])
def test_code_and_data_that_are_on_the_device_train_as_on_the_cpu(ranks, device, capsys):
    def train(place: torch.device) -> nn.Module:
        torch.manual_seed(0)
        model, teacher = plain(), nn.Linear(8, 4).to(place)
        model.register_forward_pre_hook(lambda _, inputs: print(inputs[0].device, len(inputs[0])))  # also in probes

        def step(model: nn.Module, batch: Any) -> Tensor:
            output = model(batch[0].to(place) + torch.ones(8, device=place))
            return F.cross_entropy(output, batch[1]) + F.mse_loss(output, teacher(batch[0]).detach())

        comm = ranks and VirtualWorld(ranks)
        fit(model, place, (X.to(place), Y.to(place)), step=step, comm=comm, synchronous=True)
        seen = [line.split() for line in capsys.readouterr().out.splitlines()]
        assert seen[0] == [str(place), "2"]
        assert {where for where, _ in seen} == {str(place)}
        return model

    torch.testing.assert_close(train(device).state_dict(), train(torch.device("cpu")).state_dict())


def test_a_model_comes_back_with_its_own_parameters(device: torch.device) -> None:
    model = Keeping()
    parameters = list(model.parameters())
    fit(model, device)
    nnlo.predict(model, X, device=str(device))
    assert all(now is before and now.is_cpu for now, before in zip(model.parameters(), parameters, strict=True))
    assert model.scale.is_cpu


def test_the_numbers_of_a_step_are_not_read_batch_by_batch(device, count, monkeypatch) -> None:
    monkeypatch.setattr("nnlo.roles.peers.window.MOST_SECONDS", float("inf"))
    blocking = []

    def step(model: nn.Module, batch: Any) -> dict[str, Any]:
        blocking.append(count["blocking"])
        return step_with_numbers(model, batch)

    nnlo.fit(plain(), (X, Y), step=step, batch=4, epochs=1, device=str(device), comm=VirtualWorld(2), verbose=False)
    assert blocking[-1] - blocking[-5] == 2  # the ends of the windows of 2 and of 4 steps


@pytest.mark.parametrize("amp", ["bf16", "fp16"])
def test_mixed_precision_is_tried_on_the_device_alone(amp: str, device: torch.device) -> None:
    class Picky(nn.Sequential):
        def forward(self, x: Tensor) -> Tensor:
            if torch.is_autocast_enabled(self.fails_on):
                raise RuntimeError("no such kernel")
            return super().forward(x)

    model = Picky(*plain())
    model.fails_on = "cpu"
    assert fit(model, device, amp=amp)["loss"] < 1.5
    model.fails_on = device.type
    with pytest.raises(OptionsError, match=r"`amp`: .*no such kernel"):
        fit(model, device, amp=amp)


def test_mixed_precision_is_tried_with_recurrent_layers_in_training_mode(device: torch.device) -> None:
    class AsInCudnn(nn.RNN):
        def forward(self, x: Tensor) -> Tensor:
            output = F.linear(x, self.weight_ih_l0)
            if output.requires_grad and not self.training:
                output.register_hook(lambda _: pytest.fail("cudnn RNN backward can only be called in training mode"))
            return output

    model = nn.Sequential(AsInCudnn(X.shape[1], 4, bias=False))
    assert fit(model, device, amp="bf16")["loss"] < 2


@pytest.mark.parametrize(
    ("loss", "labels", "value"),
    [
        ("categorical_crossentropy", Y, 4),
        ("categorical_crossentropy", Y.float(), 1.5),
        ("sparse_categorical_crossentropy", F.one_hot(Y).float(), 1),
        ("binary_crossentropy", F.one_hot(Y).float(), 2),
    ],
)
def test_labels_that_the_cpu_refuses_are_refused(loss: str, labels: Tensor, value: float, device: torch.device) -> None:
    labels = labels.clone()
    labels[-1] = value
    errors = []
    for on in ("cpu", device):
        with pytest.raises(NnloError, match="labels") as refused:
            nnlo.fit(plain(), (X, labels), batch=6, epochs=1, loss=loss, device=str(on), verbose=False)
        errors.append(repr(refused.value))
    assert errors[0] == errors[1]


def test_a_loss_that_cannot_be_moved_is_refused(device: torch.device) -> None:
    with pytest.raises(OptionsError, match="device='cpu'"):
        fit(plain(), device, loss=lambda output, labels: F.cross_entropy(output * WEIGHTS, labels))


@pytest.mark.slow
@pytest.mark.parametrize("is_compiled", [False, True])
def test_a_keras_model(is_compiled: bool, device: torch.device) -> None:
    pytest.importorskip("keras")
    keras = import_keras()
    figures = []
    for on in ("cpu", device):
        keras.utils.set_random_seed(0)
        layers = keras.layers
        hidden = layers.Dense(7, kernel_regularizer="l2", kernel_constraint=keras.constraints.MaxNorm(0.5))
        model = keras.Sequential([keras.Input((8,)), hidden, layers.BatchNormalization(), layers.Dense(4, "softmax")])
        if is_compiled:
            model.compile(keras.optimizers.SGD(0.1, momentum=0.5), "sparse_categorical_crossentropy")
        figures.append(fit(model, on, **{"optimizer": None} if is_compiled else {}))
    assert figures[1] == pytest.approx(figures[0], rel=1e-4)
