"""A loop that replaces its optimizer resumes with the last one and its state, or is refused before its first step."""

import signal

import pytest
import torch

import nnlo
from nnlo.errors import OptionsError
from tests.support.loops import assert_same, batches, network, take_step

EPOCHS = 6
STEPS = 5  # in an epoch


def train(folder, choose_rate, stop=None, alternates=False):
    """`choose_rate(epoch, last)` gives the rate of a new optimizer, or None."""
    model = network()
    with nnlo.init(mode="split", checkpoint=folder, restore="auto", verbose=False) as run:
        first = optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.9)
        loader = run.prepare(model, optimizer, batches(9))[-1]
        last = None
        for epoch in run.epochs(EPOCHS):
            optimizer = first if alternates else optimizer
            if rate := choose_rate(epoch, last):
                optimizer, last = run.prepare(torch.optim.SGD(model.parameters(), rate, momentum=0.9)), rate
            for batch in loader:
                take_step(run, model, optimizer, batch)
                if run.step == stop:
                    signal.raise_signal(signal.SIGUSR1)
    return model.state_dict()


def catch_up(*epochs):
    def choose_rate(epoch, last):
        rate = 0.1 ** sum(epoch >= one for one in epochs)
        return rate if rate != (last or 1) else None

    return choose_rate


SCHEDULES = {
    "once": catch_up(1),
    "twice": catch_up(1, 3),
    "twice with a gap": catch_up(0, 2),
    "in each epoch": lambda epoch, last: 0.1,
    "every other epoch": lambda epoch, last: 0.1 if epoch % 2 == 0 else None,
}


def resume(folder, choose_rate, stop, **options):
    with pytest.raises(SystemExit, match="85"):
        train(folder, choose_rate, stop, **options)
    return train(folder, choose_rate, **options)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("name", "stop"),
    [
        *((name, stop) for name in ("once", "twice", "in each epoch") for stop in (12, 14, 19, 22, 24)),
        ("twice with a gap", 17),
        ("every other epoch", 19),
    ],
)
def test_an_optimizer_that_is_prepared_again_gets_its_state(name, stop, tmp_path):
    assert_same(resume(tmp_path / "broken", SCHEDULES[name], stop), train(tmp_path / "whole", SCHEDULES[name]))


@pytest.mark.parametrize("stop", [12, 14])
def test_going_back_to_the_first_optimizer_is_refused(stop, tmp_path):
    with pytest.raises(OptionsError, match=r"replaced its optimizer by the SGD of epoch 1.*prepare the new one again"):
        resume(tmp_path, lambda epoch, last: 0.1 if epoch == 1 else None, stop)


def test_optimizers_may_take_turns(tmp_path):
    def choose_rate(epoch, last):
        return 0.1 if epoch % 2 else None

    resumed = resume(tmp_path / "broken", choose_rate, 19, alternates=True)
    assert_same(resumed, train(tmp_path / "whole", choose_rate, alternates=True))
