"""`warmup_steps` in the modes, the driver and searches; tests/mpi compares its weights with transformers."""

import math

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.optim import Schedule

DATA = torch.ones(22, 2), torch.ones(22, 1)
OPTIONS = {"loss": "mse", "optimizer": "sgd", "lr": 0.1, "batch": 4, "epochs": 2, "verbose": False}


def build():
    torch.manual_seed(0)
    return nn.Linear(2, 1)


def search(build, space, **options):
    return nnlo.search(build, space, DATA, DATA, trials=1, hyper_opt="random", **OPTIONS | options).best_model.weight


def fit(**options):
    model = build()
    nnlo.fit(model, DATA, **OPTIONS | options)
    return model.weight


@pytest.mark.parametrize(
    ("options", "epoch_steps"),
    [({"mode": "downpour"}, 6), ({"synchronous": True}, 3), ({"mode": "allreduce"}, 3), ({"mode": "local"}, 3)],
)
def test_the_steps_are_those_of_the_mode(options, epoch_steps):
    history = nnlo.fit(build(), DATA, comm=VirtualWorld(3), warmup_steps=20, sync_every=1, **OPTIONS, **options)
    rates = [0.1 * (epoch * epoch_steps - 1) / 20 for epoch in (1, 2)]
    assert [entry["lr"] for entry in history["epochs"]] == pytest.approx(rates)
    assert history["arguments"]["schedule"]["warmup_steps"] == 20


@pytest.mark.parametrize(
    ("samples", "options"),
    [
        (25, {"warmup_steps": 4}),
        (25, {"warmup_steps": 0.3, "split_batches": True, "comm": VirtualWorld(4)}),
        (25, {"warmup_steps": 4, "sync_every": 2}),
        (25, {"warmup_steps": 2, "mode": "allreduce", "comm": VirtualWorld(3)}),
        (26, {"warmup_steps": 2, "mode": "dsgd", "comm": VirtualWorld(3)}),
        (21, {"warmup_steps": 4, "sync_every": 2}),
    ],
)
def test_a_leftover_sample_delays_no_step(samples, options):
    data = torch.ones(samples, 2), torch.ones(samples, 1)
    history = nnlo.fit(build(), data, schedule="linear", log_every=1, **OPTIONS, **options)
    rates = [entry["lr"] for entry in history["steps"]]
    steps = len(rates)
    warmup = options["warmup_steps"] if options["warmup_steps"] >= 1 else math.ceil(options["warmup_steps"] * steps)
    assert rates == pytest.approx([0.1 * min(k / warmup, (steps - k) / (steps - warmup)) for k in range(steps)])


def test_a_run_with_a_leftover_sample_resumes_within_its_warmup(tmp_path):
    options = OPTIONS | {"warmup_steps": 5, "log_every": 1, "checkpoint": tmp_path, "restore": "auto"}
    data = torch.ones(13, 2), torch.ones(13, 1)
    nnlo.fit(build(), data, **options | {"epochs": 1})
    rates = [entry["lr"] for entry in nnlo.fit(build(), data, **options)["steps"]]
    assert rates == pytest.approx([0, 0.02, 0.04, 0.06, 0.08, 0.1])


def test_only_given_settings_are_recorded():
    arguments = nnlo.fit(build(), DATA, schedule="plateau", **OPTIONS)["arguments"]
    assert "warmup_steps" not in arguments
    assert arguments["schedule"] == {"name": "plateau", "warmup": 0, "by": 0.1, "patience": 10}


@pytest.mark.parametrize("options", [{"warmup": 1}, {"schedule": Schedule.of("linear", warmup=1)}])
def test_two_warmups_are_refused(options):
    with pytest.raises(OptionsError, match="both set the warm-up"):
        fit(warmup_steps=3, **options)


def test_a_search_sets_the_option_if_no_function_takes_the_name():
    expected = fit(warmup_steps=50)
    torch.testing.assert_close(search(build, {"warmup_steps": [50]}), expected)
    torch.testing.assert_close(search(build, {"momentum": [0.0]}, warmup_steps=50), expected)


@pytest.mark.parametrize("taker", ["build", "kwargs", "keyword", "optimizer", "class", "scheduler", "step"])
def test_a_function_that_takes_the_name_gets_it_alone(taker):
    seen = set()

    def build_with(warmup_steps):
        seen.add(warmup_steps)
        return build()

    class Optimizer(torch.optim.SGD):
        def __init__(self, params, lr=0.1, warmup_steps=50):
            seen.add(warmup_steps)
            super().__init__(params, lr)

    def scheduler(optimizer, warmup_steps):
        seen.add(warmup_steps)
        return torch.optim.lr_scheduler.StepLR(optimizer, 9)

    def step(model, batch, warmup_steps):
        seen.add(warmup_steps)
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    arguments = {
        "build": {"build": build_with},
        "kwargs": {"build": lambda **params: build_with(**params)},
        "keyword": {"build": build_with, "space": {"momentum": [0.0]}, "warmup_steps": 40},
        "optimizer": {"optimizer": lambda model, warmup_steps: Optimizer(model.parameters(), 0.1, warmup_steps)},
        "class": {"optimizer": Optimizer},
        "scheduler": {"scheduler": scheduler},
        "step": {"step": step, "loss": None},
    }
    weight = search(**{"build": build, "space": {"warmup_steps": [40]}} | arguments[taker])
    assert 40 in seen
    torch.testing.assert_close(weight, fit())
