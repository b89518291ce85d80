"""With Hogwild!, the updates under way at a stop are in the weights already, so a resumed run leaves them out."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.costs import Costs
from tests.support.counting import BATCH, BATCHES, EPOCHS, SAMPLES, OneHot, X, Y
from tests.support.jobs import on_one_host
from tests.support.stops import StopAtValidation


class Normalized(OneHot):
    """Its BatchNorm averages the numbers of all samples that it has seen."""

    def __init__(self) -> None:
        super().__init__(SAMPLES)
        self.norm = nn.BatchNorm1d(1, momentum=None, affine=False, dtype=torch.float64)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.norm(x)
        return super().forward(x)


class StopAtStep(nnlo.Callback):
    def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
        if batch == 7:
            self.manager.stop("enough")


#: The options that stop a run early.
STOPS = {
    "callback": lambda: {"callbacks": [StopAtValidation()], "validate_every": 11},
    "callback at the end of an epoch": lambda: {"callbacks": [StopAtValidation()]},
    "callback at every validation": lambda: {"callbacks": [StopAtValidation()], "validate_every": 1},
    "callback after a step": lambda: {"callbacks": [StopAtStep()]},
    "target": lambda: {"target_metric": "val_loss,<,2000", "validate_every": 11},
    "early stopping": lambda: {"early_stopping": "val_loss,<,1", "validate_every": 11, "restore_best_weights": False},
}


def learn(**options: Any) -> tuple[Normalized, nnlo.History]:
    """Each use of a sample lowers its weight by 1, which only raises the validation loss."""
    model = Normalized()
    world = on_one_host(4, costs=Costs(compute=1e-3, jitter=0.1))
    settings = {"mode": "downpour", "hogwild": True, "optimizer": "sgd", "lr": BATCH, "batch": BATCH, "loss": "mae"}
    history = nnlo.fit(model, (X, Y), (X[:4], -Y[:4]), comm=world, verbose=False, **settings, **options)
    return model, history


def check_statistics(model: Normalized) -> None:
    """The statistics are those of just the batches that have changed the weights."""
    uses = -model.w.detach()
    assert model.norm.num_batches_tracked == uses.sum() / BATCH
    assert model.norm.running_mean.item() == pytest.approx((uses @ torch.from_numpy(X) / uses.sum()).item())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("sync_every", [1, 3])
@pytest.mark.parametrize("cause", STOPS)
def test_each_sample_counts_once_in_each_epoch(cause: str, sync_every: int, tmp_path: Path) -> None:
    options = {"epochs": EPOCHS, "sync_every": sync_every, "checkpoint": tmp_path}
    model, history = learn(**options, **STOPS[cause]())
    assert history["outcome"] == "stopped"
    check_statistics(model)
    model, history = learn(**options, restore="auto")
    assert model.w.eq(-EPOCHS).all()
    assert len(history["epochs"]) == EPOCHS
    check_statistics(model)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first", [10, BATCHES - 1, BATCHES])
def test_more_rounds_repeat_no_batch(first: int, tmp_path: Path) -> None:
    model, _ = learn(rounds=first, checkpoint=tmp_path)
    check_statistics(model)
    rounds = BATCHES + 20
    model, _ = learn(rounds=rounds, checkpoint=tmp_path, restore="auto")
    # Only the other two workers' last updates go beyond the rounds.
    assert rounds <= -model.w.sum() / BATCH <= rounds + 2
    assert set(model.w.tolist()) == {-1, -2}
    check_statistics(model)


def test_the_statistics_follow_the_last_batches_without_a_checkpoint() -> None:
    model, _ = learn(epochs=EPOCHS, **STOPS["callback"]())
    check_statistics(model)


def test_the_last_updates_open_no_epoch_after_a_stop_at_the_end_of_one() -> None:
    model, history = learn(epochs=10, **STOPS["callback at the end of an epoch"]())
    assert -model.w.sum() > history["epochs"][-1]["samples"] == 2 * SAMPLES
    assert ["val_loss" in epoch for epoch in history["epochs"]] == [True, True]
