"""A schedule whose count no checkpoint holds gets a warning after a resume, and other schedules get none."""

import math
import signal

import pytest
import torch
from torch.utils.data import DataLoader

from nnlo.loop.diagnostics.rates import RateWatch
from nnlo.storage.checkpoint.serialize import deserialize, serialize
from tests.support import loops
from tests.support.loops import network, running, take_step, warnings_of_nnlo

SCHEDULES = {
    "warm-up": lambda step: min(1, (step + 1) / 15),
    "warm-up from 0": lambda step: min(1, step / 8),
    "warm-up by epochs": lambda step: min(1, (step // 5 + 1) / 3),
    "noam": lambda step: min((step + 1) ** -0.5, (step + 1) / 6**1.5),
    "cosine": lambda step: 1 + math.cos(math.pi * step / 60),
    "step decay": lambda step: 0.1 ** (step // 10),
    "decay to the start of the warm-up": lambda step: min(1, (step + 1) / 10) * 0.1 ** (step // 20),
    "decay to the first epoch's rate": lambda step: 1 if 10 <= step < 20 else 0.1,
    "warm restarts": lambda step: 1 + math.cos(math.pi * (step % 8) / 8),
}


def count_restarts(schedule, stop, first, is_set_after_step):
    """The warnings of a run that is saved after `stop` steps, and whose schedule then goes on with step `first`."""
    optimizer = torch.optim.SGD([torch.zeros(1)], schedule(0))
    group = optimizer.param_groups[0]

    def train(watch, steps):
        restarts = []
        for step in steps:
            group["lr"] = group["lr"] if is_set_after_step else schedule(step)
            restarts += watch.note_step(0, optimizer, 0, [])
            group["lr"] = schedule(step + is_set_after_step)
        return restarts

    saved = RateWatch()
    assert not train(saved, range(stop))
    resumed = RateWatch()
    resumed.load_state_dict(deserialize(serialize(saved.state_dict()), "test"), [optimizer], 0)
    return len(train(resumed, range(first, first + 15)) + resumed.list_suspects())


@pytest.mark.parametrize("is_set_after_step", [False, True])
@pytest.mark.parametrize("name", SCHEDULES)
def test_only_a_schedule_that_begins_again_is_noticed(name, is_set_after_step):
    assert count_restarts(SCHEDULES[name], 13, 0, is_set_after_step) == 1
    alike = {"warm restarts": range(1, 9), "decay to the first epoch's rate": range(6, 16)}  # as after a lost count
    stops = [stop for stop in range(1, 35) if stop not in alike.get(name, ())]
    warned = [stop for stop in stops if count_restarts(SCHEDULES[name], stop, stop, is_set_after_step)]
    assert warned == []


def train(folder, epochs, make_schedule, stop=None):
    """The warnings of a loop that calls the result of `make_schedule(run, optimizer)` after each step."""
    model = network()
    with warnings_of_nnlo() as texts, running(checkpoint=folder, restore="auto") as run:
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), DataLoader(loops.dataset(20), 4))
        advance = make_schedule(run, optimizer)
        for _ in run.epochs(epochs):
            for batch in loader:
                take_step(run, model, optimizer, batch)
                advance()
                if run.step == stop:
                    signal.raise_signal(signal.SIGUSR1)
    return [text for text in texts if "learning rate" in text]


def warm_up(counts, optimizer):
    counts["steps"] = 0

    def advance():
        counts["steps"] += 1
        optimizer.param_groups[0]["lr"] = min(0.1, 0.0125 * counts["steps"])

    return advance


@pytest.mark.parametrize("stop", [6, None])
def test_a_loop_is_warned_of_a_warm_up_that_begins_again(stop, tmp_path):
    assert not train(tmp_path, 2, lambda _, optimizer: warm_up({}, optimizer), stop)
    [text] = train(tmp_path, 3, lambda _, optimizer: warm_up({}, optimizer))
    assert f"has jumped from {0.1 if stop is None else 0.0875} to 0.0125" in text


def restart_by_scheduler(run, optimizer):
    return run.prepare(torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 11)).step


@pytest.mark.parametrize("make_schedule", [lambda run, optimizer: warm_up(run.state, optimizer), restart_by_scheduler])
def test_a_schedule_that_is_restored_gets_no_warning(make_schedule, tmp_path):
    assert train(tmp_path, 2, make_schedule) + train(tmp_path, 3, make_schedule) == []
