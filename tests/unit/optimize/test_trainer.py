"""The outcome and the weights of a trial that the dispatcher stops."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from nnlo import Algo
from nnlo.comm.base import run_coroutine
from nnlo.comm.costs import Costs
from nnlo.comm.virtual import VirtualWorld
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.protocol import (
    EpochDecision,
    EpochVerdict,
    TrialAssignment,
    TrialOutcome,
    pack_weights,
    read_packed_state,
)
from nnlo.optimize.training.block import DispatcherLink
from nnlo.optimize.training.callbacks import ReportingCallback
from nnlo.optimize.training.trainer import ManagerTrainer
from nnlo.optimize.trial import Status
from nnlo.training.config.core import TrainingArguments
from tests.support.jobs import Rows, labelled, train_here


class ScriptedLink(DispatcherLink):
    """Records the reported values, and stops the trial after its second epoch."""

    def __init__(self) -> None:
        self.values: list[float] = []

    async def report_epoch(
        self, epoch: int, value: float, metrics: Any = None, is_ending: bool = False
    ) -> EpochVerdict:
        self.values.append(value)
        return EpochVerdict(EpochDecision.STOP if epoch == 2 else EpochDecision.CONTINUE, until=9)

    async def report_fold_epoch(self) -> None:
        raise AssertionError("the trial has no folds")

    async def poll_verdict(self) -> EpochVerdict:
        return EpochVerdict(EpochDecision.CONTINUE)


def test_the_weights_are_those_that_the_last_metric_was_measured_with() -> None:
    """Validations take as long as several batches, during which the training goes on."""

    link = ScriptedLink()
    callback, held = ReportingCallback(link, FigureOfMerit.of("val_loss"), known=0), labelled(40, seed=1)
    run = train_here(
        VirtualWorld(2, costs=Costs(compute=1e-3, offload=1e-4)), Rows(*labelled(80), 8), Algo("sgd", lr=0.1),
        lambda: nn.Linear(8, 4), epochs=9, val=Rows(*held, 8), callbacks=[callback],
    )  # fmt: skip
    ended, measured = run.state, read_packed_state(pack_weights(run.model, callback.reported.state))
    x, y = map(torch.from_numpy, held)
    loss = nn.functional.cross_entropy(x @ measured["weight"].T + measured["bias"], y).item()
    assert len(link.values) == 2 and abs(loss - link.values[-1]) < 1e-6
    assert not torch.equal(measured["weight"], ended["weight"]), "the training had gone on"


@pytest.mark.parametrize("say", [EpochDecision.PAUSE, EpochDecision.STOP, EpochDecision.INTERRUPT])
def test_a_trial_that_was_over_before_the_verdict_is_done_with_its_last_metric_and_weights(say: EpochDecision) -> None:
    """Small models train for epochs while the figure of an earlier one is on its way."""
    history = {"outcome": "done", "epochs": [{"val_loss": 3.0}, {"val_loss": 2.0}]}
    job = SimpleNamespace(config=SimpleNamespace(training=TrainingArguments()))
    manager = SimpleNamespace(callbacks=[], history=history, model=nn.Linear(1, 1), job=job)
    group: Any = SimpleNamespace(build_manager=lambda *_: manager, train=lambda manager: history)
    link = ScriptedLink()
    link.verdict = EpochVerdict(say)
    trainer = ManagerTrainer(group, FigureOfMerit.of("val_loss"), None)
    outcome, weights = run_coroutine(trainer.train(link, TrialAssignment(0, {}, 1), link))
    assert outcome == TrialOutcome(Status.DONE, figures=(3.0, 2.0), metrics={"val_loss": 2.0})
    assert weights
    found = read_packed_state(weights())
    assert torch.equal(found["weight"], manager.model.weight)


def test_a_stop_is_reported_although_a_signal_has_come() -> None:
    """Otherwise a pruner could still stop or pause the trial, whose result would depend on the signal."""
    endings = []

    class Link(ScriptedLink):
        async def report_epoch(
            self, epoch: int, value: float, metrics: Any = None, is_ending: bool = False
        ) -> EpochVerdict:
            endings.append(is_ending)
            return EpochVerdict(EpochDecision.CONTINUE)

    callback = ReportingCallback(Link(), FigureOfMerit.of("val_loss"), known=0)
    signals = SimpleNamespace(caught="SIGUSR1")
    callback.manager = SimpleNamespace(model=nn.Linear(1, 1), stop_training=True, stop_reason="rule", signals=signals)
    callback.on_epoch_end(0, {"val_loss": 1.0})
    assert endings == [True]
