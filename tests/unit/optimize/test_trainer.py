"""What a block keeps of a trial that the coordinator ends."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load
from torch import nn

from nnlo import Algo
from nnlo.comm.costs import Costs
from nnlo.comm.mpi.world import drive
from nnlo.comm.virtual import VirtualWorld
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.protocol import EpochDecision, Outcome, Verdict, Work
from nnlo.optimize.trainer import Asks, ManagerTrainer
from nnlo.optimize.trial import Status
from nnlo.training.checkpoint.serialize import deserialize
from tests.support.jobs import Rows, labelled, train_here


def test_the_weights_are_those_that_the_last_figure_is_of() -> None:
    """Validations take as long as several batches, during which the training goes on."""
    said: list[float] = []

    async def epoch(number: int, figure: float) -> Verdict:
        said.append(figure)
        return Verdict(EpochDecision.STOP if number == 2 else EpochDecision.ON, until=9)

    async def asked() -> Verdict:
        return Verdict(EpochDecision.ON)

    talk: Any = SimpleNamespace(epoch=epoch, asked=asked)
    asks, held = Asks(talk, FigureOfMerit.of("val_loss"), known=0), labelled(40, seed=1)
    run = train_here(
        VirtualWorld(2, costs=Costs(compute=1e-3, offload=1e-4)), Rows(*labelled(80), 8), Algo("sgd", lr=0.1),
        lambda: nn.Linear(8, 4), epochs=9, val=Rows(*held, 8), callbacks=[asks],
    )  # fmt: skip
    found = deserialize(asks.weights(run.model), "a block")["safetensors"].numpy().tobytes()
    ended, measured = run.state, load(found)
    x, y = map(torch.from_numpy, held)
    loss = nn.functional.cross_entropy(x @ measured["weight"].T + measured["bias"], y).item()
    assert len(said) == 2 and abs(loss - said[-1]) < 1e-6
    assert not torch.equal(measured["weight"], ended["weight"]), "the training had gone on"


@pytest.mark.parametrize("say", [EpochDecision.REST, EpochDecision.STOP, EpochDecision.LEAVE])
def test_a_trial_that_was_over_before_the_verdict_is_done_with_its_last_figure_and_weights(say: EpochDecision) -> None:
    """Small models train for epochs while the figure of an earlier one is on its way."""
    history = {"outcome": "done", "epochs": [{"val_loss": 3.0}, {"val_loss": 2.0}]}
    manager = SimpleNamespace(callbacks=[], history=history, model=nn.Linear(1, 1))
    group: Any = SimpleNamespace(manager=lambda *_: manager, train=lambda manager: history)
    talk: Any = SimpleNamespace(last=Verdict(say))
    trainer = ManagerTrainer(group, FigureOfMerit.of("val_loss"), None)
    outcome, weights = drive(trainer.train(talk, Work(0, {}, 1), talk))
    assert outcome == Outcome(Status.DONE, figures=(3.0, 2.0))
    assert weights
    found = load(deserialize(weights(), "a block")["safetensors"].numpy().tobytes())
    assert torch.equal(found["weight"], manager.model.weight)
