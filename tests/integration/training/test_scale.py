"""--scale auto: what it chooses, when it applies, that a resumed run keeps it, and the warning if nothing is learnt."""

from __future__ import annotations

import logging
import math
import shlex
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import nnlo
from nnlo import Algo, MPIManager
from nnlo.cli.training import command
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.model import load_model
from nnlo.optim import Schedule
from nnlo.resolve.training import ResolvedConfig, build_manager
from nnlo.training.scale import Scale
from tests.integration.server.test_synchronous import integers, linear
from tests.support.jobs import Batches, Built, Rows, Run, cut, labelled, on_one_host, same_bits, train_here

SYNCHRONOUS = {"synchronous": True}


def manager_of(workers: int, algo: Algo, batch: int = 100, epochs: int = 10, **options: Any) -> MPIManager:
    data = Rows(*labelled(200), batch)
    builder = Built(partial(nn.Linear, 8, 4))
    manager = MPIManager(VirtualWorld(workers + 1), data, algo, builder, epochs, ["all"], None, output=None, **options)
    manager.close()
    return manager


def chosen(workers: int, algo: Algo, **options: Any) -> Scale | None:
    return manager_of(workers, algo, **options).job.scaled(None).scale


@pytest.mark.parametrize(
    ("workers", "settings", "rate", "options"),
    [
        (16, {}, 16, SYNCHRONOUS),
        (27, {"optimizer": "adam"}, 9, SYNCHRONOUS),
        (8, {"optimizer": torch.optim.Adam}, 4, SYNCHRONOUS),
        (64, {"optimizer": "adam", "sync_every": 10}, round(8.192 ** (2 / 3), 12), SYNCHRONOUS),
        (16, {"lr": 0.5, "scale": "auto"}, 16, SYNCHRONOUS),
        (128, {}, 81.92, SYNCHRONOUS),
        (16, {"sync_every": 8}, 10.24, SYNCHRONOUS),
        (32, {"optimizer": "adam", "synchronous": False}, 2, {"aggregate": 16}),
        (32, {"max_staleness": 99}, 8, {"aggregate": 16}),
        (32, {"aggregate": 32}, 32, {}),
        (5, {"synchronous": True, "backup_workers": 1}, 4, {}),
        (3, {"mode": "allreduce"}, 3, {}),
        (9, {"mode": "sign"}, 3, {}),
        (9, {"mode": "gem"}, 3, {}),
        (36, {"mode": "local", "sync_every": 4}, 3, {}),
        (9, {"mode": "easgd"}, 3, {}),
        (64, {"mode": "easgd"}, 4, {}),
        (64, {"mode": "local"}, 4, {}),
    ],
)
def test_the_rules(workers: int, settings: dict[str, Any], rate: float, options: dict[str, Any]) -> None:
    assert chosen(workers, Algo(**settings)) == Scale(workers, rate, 1.0, options)


@pytest.mark.parametrize(
    ("workers", "settings"),
    [
        (2, {"mode": "allreduce", "scale": "auto"}),
        (7, {}),
        (16, {"scale": "off"}),
        (16, {"learning_rate": 0.01}),
        (16, {"aggregate": 1}),
        (16, {"hogwild": True}),
        (16, {"sync_every": 2, "local_lr": 0.1}),
        (16, {"optimizer": partial(torch.optim.Adam, lr=0.1)}),
        (16, {"optimizer": lambda model: torch.optim.Adam(model.parameters())}),
        (16, {"mode": "gem", "gem_lr": 0.01}),
        (16, {"mode": "local", "worker_optimizer_params": {"lr": 0.1}}),
        (16, {"mode": "local", "optimizer": torch.optim.Adam, "lr": 0.1}),
        (16, {"mode": "easgd", "elastic_lr": 0.1}),
        (16, {"mode": "easgd", "sync_every": 16}),
        (16, {"mode": "easgd", "elastic_momentum": 0.9}),
        (16, {"mode": "dsgd"}),
        (4, {"mode": "allreduce", "optimizer": "lbfgs"}),
    ],
)
def test_what_stays_as_it_is(workers: int, settings: dict[str, Any]) -> None:
    assert chosen(workers, Algo(**settings)) is None


def test_the_rest_of_the_run_has_a_say() -> None:
    assert chosen(8, Algo(), epochs=90) == Scale(8, 8, 5.0, SYNCHRONOUS)
    assert chosen(8, Algo(), schedule=Schedule.of(warmup=2)) == Scale(8, 8, 0.0, SYNCHRONOUS)
    assert chosen(8, Algo(), ema=0.9) == Scale(8, 2, 1.0, {"aggregate": 4})
    assert chosen(8, Algo(), scheduler=partial(torch.optim.lr_scheduler.StepLR, step_size=1)) is None
    job = manager_of(8, Algo(), rounds=40).job.scaled(None).with_rounds_in_epochs(200)
    assert job.scale == Scale(8, 2, 2.0, {"aggregate": 4})


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", Scale(8, 4, 1.0, SYNCHRONOUS)),
        ("--warmup 0", Scale(8, 4, 0.0, SYNCHRONOUS)),
        ("--no-synchronous", Scale(8, 1, 0.0, {"aggregate": 4})),
        ("--lr 0.001", None),
        ("--optimizer-params lr=0.001", None),
        ("--mode gem --gem-lr 0.01", None),
        ("--scale off", None),
    ],
)
def test_a_models_rate_is_the_base_and_a_flags_is_given(flags: str, expected: Scale | None) -> None:
    line = command()
    options = line.parse(shlex.split(f"--epochs 10 {flags}"))
    resolved = ResolvedConfig(load_model("mlp"), None, None, {}, (), labelled(8)).with_options(line, options)
    manager = build_manager(line, options, VirtualWorld(9), resolved, output=None)
    manager.close()
    assert manager.job.scaled(None).scale == expected


@pytest.mark.parametrize(
    ("world", "mode"), [(VirtualWorld, "downpour"), (on_one_host, "downpour"), (VirtualWorld, "allreduce")]
)
def test_it_trains_as_a_loop_with_the_larger_batch_and_rate(world: Any, mode: str) -> None:
    x, y = integers(8 * 2 * 30)
    run = train_here(world(9), Batches(cut(x, y, [2] * 240)), Algo(mode=mode, loss="mse"), linear)
    module = linear()
    for step, (features, labels) in enumerate(cut(x, y, [16] * 30)):
        optimizer = torch.optim.SGD(module.parameters(), lr=0.01 * (1 + 7 * min(1, step / 3)))
        optimizer.zero_grad()
        nn.functional.mse_loss(module(torch.from_numpy(features)), torch.from_numpy(labels)).backward()
        optimizer.step()
    torch.testing.assert_close(run.state, module.state_dict(), rtol=0, atol=1e-12)
    assert run.last["lr"] == pytest.approx(0.08)


def test_fit_the_log_the_history_and_the_dry_run_say_it(caplog: pytest.LogCaptureFixture) -> None:
    said = "for 8 workers, --synchronous and 4 times the learning rate after a warm-up of 0.1 epochs"
    with caplog.at_level(logging.INFO, "nnlo"):
        history = nnlo.fit(nn.Linear(8, 4), labelled(80), epochs=1, batch=5, comm=VirtualWorld(9), verbose=False)
    assert caplog.messages.count(f"--scale auto: {said}") == 1
    assert history["scale"] == {"workers": 8, "rate": 4, "warmup": 0.1, "options": SYNCHRONOUS}
    assert history["arguments"]["synchronous"]
    assert said in str(manager_of(8, Algo("adam"), batch=5, epochs=1).rehearse())


def learn(workers: int, settings: dict[str, Any], **options: Any) -> Run:
    make = partial(nn.Linear, 8, 4)
    return train_here(VirtualWorld(workers + 1), Rows(*labelled(64), 4), Algo(**settings), make, **options)


@pytest.mark.slow
def test_a_resumed_run_keeps_what_was_chosen(tmp_path: Path) -> None:
    whole = learn(8, {}, epochs=2, checkpoint=tmp_path, checkpoint_interval=1)
    first = min(path for path in tmp_path.iterdir() if path.is_dir())
    assert same_bits(learn(8, {}, epochs=2, restore=first).state, whole.state)
    assert learn(2, {}, epochs=3, restore=tmp_path).history["scale"] == whole.history["scale"]
    anew = learn(4, {"scale": "auto"}, epochs=3, restore=tmp_path)
    assert (anew.history["scale"]["options"], anew.last["lr"]) == (SYNCHRONOUS, pytest.approx(0.04))


@pytest.mark.slow
def test_a_run_that_was_not_scaled_goes_on_so(tmp_path: Path) -> None:
    learn(2, {}, checkpoint=tmp_path)
    resumed = learn(8, {}, epochs=2, restore=tmp_path)
    assert "scale" not in resumed.history
    assert resumed.last["lr"] == 0.01
    assert learn(8, {"scale": "auto"}, epochs=2, restore=tmp_path).history["scale"]["options"] == {"aggregate": 4}


@pytest.mark.slow
@pytest.mark.parametrize("scale", ["off", None])
def test_a_replay_has_the_scale_of_its_record(scale: str | None, tmp_path: Path) -> None:
    record = tmp_path / "record"
    first = learn(8, {"synchronous": False, "scale": scale}, record=record)
    assert same_bits(learn(8, {"synchronous": False}, replay=record).state, first.state)
    if scale is None:
        with pytest.raises(OptionsError, match="scale was"):
            learn(8, {"scale": "off"}, replay=record)


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "rate", "warnings"), [(8, 0.0, 1), (8, 0.05, 0), (2, 0.0, 0)])
def test_many_workers_that_do_not_learn_are_told_once(
    workers: int, rate: float, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    x, y = labelled(4)
    data = Batches([(x, y)] * 250)
    run = train_here(VirtualWorld(workers + 1), data, Algo(lr=rate), partial(nn.Linear, 8, 4), epochs=3)
    assert math.isfinite(run.last["loss"])
    said = [message for message in caplog.messages if "do not seem to learn" in message]
    assert len(said) == warnings
    assert all("in epoch 2" in message and "--scale auto" in message for message in said)
