"""Collective calls that one rank makes from inside a running job."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

import nnlo
import nnlo.landscape
from nnlo.runtime.watchdog import Watchdog
from tests.mpi.bodies import bodies_test

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(3,), seconds=60, others=())

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
DATA = X, X[:, :1].square()
OPTIONS = {"epochs": 2, "batch": 6, "seed": 1, "verbose": False}


def build(width=8):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.Dropout(), nn.Linear(width, 1))


class Score(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        assert mse_loss(nnlo.predict(self.manager.model, X), DATA[1]).item() == pytest.approx(logs["val_loss"], 1e-5)


class Sharpness(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        assert nnlo.landscape.eigenvalues(self.manager.model, "mse", DATA, count=1)[0] > 0


class Probe(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        watchdog = Watchdog.current
        assert nnlo.fit(build(), DATA, loss="mse", **OPTIONS)["processes"] == 1
        assert Watchdog.current is watchdog


def step(model, batch):
    return mse_loss(model(batch[0]), batch[1])


def predicting_step(model, batch):
    nnlo.predict(model, X)
    return step(model, batch)


def train(**options):
    model = build()
    nnlo.fit(model, DATA, DATA, mode="allreduce", master_trains=True, **OPTIONS, **options)
    return model.state_dict()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("callback", [Score, Sharpness, Probe], ids=["predict", "landscape", "fit"])
def body_a_call_in_a_callback_leaves_the_training_alone(comm, callback) -> None:
    torch.testing.assert_close(train(step=step, callbacks=[callback()]), train(step=step), rtol=0, atol=0)


def body_a_prediction_in_a_step_leaves_the_training_alone(comm) -> None:
    torch.testing.assert_close(train(step=predicting_step), train(step=step), rtol=0, atol=0)


def body_a_trial_predicts(comm) -> None:
    options = {"trials": 1, "block_size": 2, "loss": "mse", "callbacks": [Score()], **OPTIONS}
    assert nnlo.search(build, {"width": [2, 3]}, DATA, DATA, **options).trials[0]["epochs"] == 2
