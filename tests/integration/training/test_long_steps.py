"""Each evaluation of a closure counts as progress, and a closure that hangs is still found."""

from functools import partial

import pytest
import torch

from nnlo.comm.costs import Costs
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.runtime import watchdog
from tests.support import loops
from tests.support.input_gradients import draw, network, residual
from tests.support.long_steps import EVALUATIONS, LIMIT, fit, fit_with_own_optimizer, train_in_a_loop


@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.parametrize(
    "train",
    [fit, fit_with_own_optimizer, partial(train_in_a_loop, mode="allreduce"), partial(train_in_a_loop, mode="local")],
    ids=["fit", "own optimizer", "loop", "local loop"],
)
def test_the_watchdog_times_each_evaluation(train, hangs, monkeypatch):
    times = [0.0]
    symptoms = []
    monkeypatch.setattr(watchdog, "running_time", lambda: times[-1])
    monkeypatch.setattr(watchdog.Watchdog, "end_hang", lambda _, symptom, *__: symptoms.append(symptom))

    def slow_residual(model, batch):
        current = watchdog.Watchdog.current
        if current and current.is_timing:
            is_stuck = hangs and len(times) == EVALUATIONS // 2
            times.append(times[-1] + LIMIT * (1.1 if is_stuck else 0.6))
            current._check(times[-1])
        return residual(model, batch)

    train(slow_residual)
    assert len(times) >= EVALUATIONS
    assert set(symptoms) == ({f"it has read or computed one batch for {LIMIT} s"} if hangs else set())


def test_rank_zero_waits_for_a_step_that_exceeds_its_limit():
    world = VirtualWorld(3, costs=Costs(compute=0.1))
    history = fit(residual, comm=world, split_batches=True, stall_timeout=2)
    assert history["seconds"] > 8
    assert history["epochs"][0]["evaluations"] == EVALUATIONS


@pytest.mark.parametrize("train", [fit, fit_with_own_optimizer])
def test_downpour_advises_the_default_mode(train):
    with pytest.raises(OptionsError, match="does not work in this mode: leave out the mode"):
        train(residual, comm=VirtualWorld(3), mode="downpour")
    assert len(train(residual, comm=VirtualWorld(3))["epochs"]) == 1


def test_the_optimizer_of_a_loop_gets_the_argument_of_the_script():
    class Curious(torch.optim.SGD):
        def step(self, model):
            self.argument = model
            super().step()

    model = network()
    with loops.running(mode="local") as run:
        model, optimizer = run.prepare(model, Curious(model.parameters(), lr=0.1))
        for _ in run.steps(1):
            run.backward(residual(model, draw(is_leaf=True)[1:]))
            optimizer.step(model)
    assert optimizer.argument is model
