"""Callbacks that keep long lists or torchmetrics in the model."""

from __future__ import annotations

from unittest import mock

import pytest
import torch
from torch import nn

import nnlo
from nnlo.roles import model_metrics
from tests.mpi.bodies import bodies_test

test = bodies_test(ranks=(3,), seconds=120, sampled=True)  # torchmetrics imports transformers

X = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))
MODES = {
    "split": {"split_batches": True},
    "server": {"synchronous": True},
    "gossip": {"mode": "dsgd"},
}


class EachEpoch(nnlo.Callback):
    def __init__(self, change):
        self.change = change

    def on_epoch_end(self, epoch, logs):
        self.change(self.manager.model)


@pytest.mark.parametrize("mode", list(MODES))
def body_a_list_outgrows_any_message(comm, mode):
    part = [number / 7 for number in range(20_000)]
    model = nn.Linear(4, 1)
    model.curve = []

    def step(model, batch):
        return {"loss": model(batch).square().mean(), "parts": torch.tensor(sum(model.curve) / sum(part))}

    callback = EachEpoch(lambda model: model.curve.extend(part))
    history = nnlo.fit(model, X, step=step, batch=6, epochs=3, callbacks=[callback], verbose=False, **MODES[mode])
    assert [entry["parts"] for entry in history["epochs"]] == pytest.approx([0, 1, 2])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["split", "server"])
def body_metrics_are_read_and_reset(comm, mode):
    import torchmetrics

    model = nn.Linear(4, 1)
    model.trained = torchmetrics.CatMetric()
    model.validated = torchmetrics.MetricCollection({"mean": torchmetrics.MinMaxMetric(torchmetrics.MeanMetric())})
    means = []

    def step(model, batch):
        model.trained.update(batch[:, 0])
        return {"loss": model(batch).square().mean(), "kept": torch.tensor(float(len(model.trained.value)))}

    def validation_step(model, batch):
        model.validated.update(batch[:, 0])
        return model(batch).square().mean()

    def read(model):
        means.append(float(model.validated.compute()["raw"]))
        model.validated.reset()
        model.trained.reset()

    options = {"batch": 6, "epochs": 3, "callbacks": [EachEpoch(read)], "verbose": False, **MODES[mode]}
    with mock.patch.object(model_metrics, "LOG") as log:
        history = nnlo.fit(model, X, X, step=step, validation_step=validation_step, **options)
    assert [entry["kept"] for entry in history["epochs"]] == pytest.approx([1.5 if mode == "split" else 1] * 3)
    if comm.rank == 0:
        assert means == pytest.approx([float(X[:, 0].mean())] * 3, abs=1e-6)
        assert [call.args[1] for call in log.warning.call_args_list] == ["trained"]
