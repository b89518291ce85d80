"""--scale auto: what it chooses, when it applies, that a resumed run keeps it, and the warning if nothing is learnt."""

from __future__ import annotations

import logging
import shlex
from functools import partial
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

import nnlo
from nnlo import Algo, MPIManager
from nnlo.cli.training import command
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.manager.setup.scale import fit_scale, warn_of_few_batches
from nnlo.model import load_model
from nnlo.model.source import ModelSource
from nnlo.optim import Schedule
from nnlo.resolve.training import ResolvedConfig, build_manager
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.scale import Scale
from tests.support.dyadic import integers, linear
from tests.support.jobs import Batches, Built, Rows, Run, cut, labelled, on_one_host, same_bits, train_here

SYNCHRONOUS = {"synchronous": True}
DOWNPOUR = {"mode": "downpour", "optimizer": "sgd"}


def manager_of(workers: int, algo: Algo, batch: int = 100, epochs: int = 10, **options: Any) -> MPIManager:
    data = Rows(*labelled(200), batch)
    builder = Built(partial(nn.Linear, 8, 4))
    manager = MPIManager(VirtualWorld(workers + 1), data, algo, builder, epochs, ["all"], None, output=None, **options)
    manager.close()
    return manager


def chosen(workers: int, algo: Algo, batches: int = 600, **options: Any) -> Scale | None:
    return fitted(manager_of(workers, algo, **options), batches)


def fitted(manager: MPIManager, batches: int = 600, dtype: torch.dtype = torch.float32) -> Scale | None:
    return fit_scale(JobPlan.of(manager.job), SimpleNamespace(batches=batches), nn.Linear(8, 4, dtype=dtype)).scale


@pytest.mark.parametrize(
    ("workers", "settings", "rate", "options"),
    [
        (16, DOWNPOUR, 1, {"aggregate": 8}),
        (8, {**DOWNPOUR, "optimizer": torch.optim.Adam}, 1, {"aggregate": 4}),
        (16, {**DOWNPOUR, "lr": 0.5, "scale": "auto"}, 1, {"aggregate": 8}),
        (16, {**DOWNPOUR, **SYNCHRONOUS}, 16, {}),
        (27, {"optimizer": "adam", **SYNCHRONOUS}, 9, {}),
        (64, {"optimizer": "adam", "sync_every": 10, **SYNCHRONOUS}, round(8.192 ** (2 / 3), 12), {}),
        (128, {**DOWNPOUR, **SYNCHRONOUS}, 81.92, {}),
        (16, {**DOWNPOUR, "sync_every": 8, **SYNCHRONOUS}, 10.24, {}),
        (32, {"optimizer": "adam", "synchronous": False}, 1, {"aggregate": 16}),
        (32, {**DOWNPOUR, "max_staleness": 99}, 1, {"aggregate": 16}),
        (5, {**DOWNPOUR, **SYNCHRONOUS, "backup_workers": 1}, 4, {}),
        (3, {"mode": "allreduce", "optimizer": "sgd"}, 3, {}),
        (9, {"mode": "sign"}, 3, {}),
        (9, {"mode": "gem", "gem_momentum": 0.5}, 3, {}),
        (36, {"mode": "local", "sync_every": 4, "worker_optimizer": "sgd"}, 3, {}),
        (9, {"mode": "easgd", "worker_optimizer": "adam"}, 3, {}),
        (64, {"mode": "easgd", "worker_optimizer_params": {"momentum": 0.5}}, 4, {}),
        (64, {"mode": "local", "outer_lr": 0.5, "scale": "auto"}, 4, {}),
    ],
)
def test_the_rules(workers: int, settings: dict[str, Any], rate: float, options: dict[str, Any]) -> None:
    assert chosen(workers, Algo(**settings)) == Scale(workers, rate, 0.0 if rate == 1 else 1.0, options)


@pytest.mark.parametrize(
    ("workers", "settings"),
    [
        (2, {"mode": "allreduce", "scale": "auto"}),
        (7, {}),
        (16, {"scale": "off"}),
        (16, {"learning_rate": 0.01}),
        (16, {"aggregate": 1}),
        (32, {"aggregate": 32}),
        (16, {"hogwild": True}),
        (16, {"sync_every": 2, "local_lr": 0.1}),
        (16, {"optimizer": partial(torch.optim.Adam, lr=0.1)}),
        (16, {"optimizer": lambda model: torch.optim.Adam(model.parameters())}),
        (16, {"mode": "gem", "gem_lr": 0.01}),
        (16, {"mode": "local", "worker_optimizer_params": {"lr": 0.1}}),
        (16, {"mode": "local", "optimizer": torch.optim.Adam, "lr": 0.1}),
        (16, {"mode": "easgd", "elastic_lr": 0.1}),
        (16, {"mode": "easgd", "sync_every": 16, "worker_optimizer": "sgd"}),
        (16, {"mode": "easgd", "elastic_momentum": 0.9}),
        (16, {"mode": "dsgd"}),
        (4, {"mode": "allreduce", "optimizer": "lbfgs"}),
    ],
)
def test_what_stays_as_it_is(workers: int, settings: dict[str, Any]) -> None:
    assert chosen(workers, Algo(**{"mode": "downpour", **settings})) is None


def test_the_rest_of_the_run_has_a_say() -> None:
    algo = Algo(**DOWNPOUR, **SYNCHRONOUS)
    assert chosen(8, algo, epochs=90) == Scale(8, 8, 5.0)
    assert chosen(8, algo, schedule=Schedule.of(warmup=2)) == Scale(8, 8, 0.0)
    assert chosen(8, algo, scheduler=partial(torch.optim.lr_scheduler.StepLR, step_size=1)) is None
    job = JobPlan.of(manager_of(8, algo, rounds=1).job)
    assert job.choose_scale(None).with_length(200).scale == Scale(8, 8, 0.4)


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--synchronous", Scale(8, 4, 1.0)),
        ("--synchronous --warmup 0", Scale(8, 4, 0.0)),
        ("--mode downpour", Scale(8, 1, 0.0, {"aggregate": 4})),
        ("--lr 0.001 --mode downpour", None),
        ("--optimizer-params lr=0.001 --mode downpour", None),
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
    assert JobPlan.of(manager.job).choose_scale(None).scale == expected


@pytest.mark.parametrize(
    ("settings", "batches", "epochs", "rate"),
    [
        ({}, 2, 10, 1),
        ({}, 5, 10, 5),
        ({"sync_every": 4}, 20, 10, 5),
        ({"optimizer": "adam"}, 27, 40, 9),
        ({"optimizer": "adam"}, 27, 20, 18),
        ({"optimizer": "adam"}, 27, 5, 27),
        ({"optimizer": "adam", "lr": 0.01, "scale": "auto"}, 27, 5, 9),
    ],
)
def test_the_rate_goes_by_the_batches_of_a_step_and_the_steps_of_the_run(settings, batches, epochs, rate) -> None:
    scale = chosen(32, Algo(**DOWNPOUR | SYNCHRONOUS | settings), batches, epochs=epochs)
    assert (scale.rate if scale else 1) == rate


def adam(lr: float = 0.001, beta_1: float = 0.5, **more: float) -> dict[str, Any]:
    settings = {"lr": lr, "beta_1": beta_1, "beta_2": 0.99, **more}
    return {"worker_optimizer": "adam", "worker_optimizer_params": settings}


def sgd(**settings: float) -> dict[str, Any]:
    return {"worker_optimizer": "sgd", "worker_optimizer_params": settings}


OUTER = {"outer_momentum": 0.5, "nesterov_outer": True}
MOMENTUM = {"optimizer": "sgd", "lr": 0.01, "momentum": 0.9}


@pytest.mark.parametrize(
    ("defaults", "flags", "rate", "options"),
    [
        ({}, "--mode local", 4, adam() | OUTER),
        ({"lr": 0.01}, "--mode local", 2, adam(0.01) | OUTER),
        ({}, "--mode local --worker-optimizer-params weight_decay=0.1", 4, adam(weight_decay=0.1) | OUTER),
        ({}, "--mode local --outer-momentum 0", 4, adam()),
        ({}, "--mode local --outer-momentum 0.75", 2, adam()),
        ({"outer_momentum": 0.75}, "--mode local", 2, adam()),
        ({}, "--mode local --no-nesterov-outer", 4, adam() | {"outer_momentum": 0.5}),
        ({}, "--mode local --rounds 50", 10, adam() | OUTER),
        ({"optimizer": "sgd"}, "--mode local --sync-every 2", 2, sgd(lr=0.1) | OUTER),
        ({"optimizer": "sgd", "lr": 1e-4}, "--mode local --sync-every 2", 2, sgd(lr=0.001) | OUTER),
        (MOMENTUM, "--mode local", 4, sgd(lr=0.05, momentum=0.5) | OUTER),
        ({"worker_optimizer": "sgd"}, "--mode local --sync-every 2", 2, {}),
        ({}, "--mode easgd", 5.28, adam(beta_1=0.9) | {"elastic_force": 2.8}),
        ({}, "--mode easgd --elastic-force 0.9", 5.28, adam(beta_1=0.9)),
        ({}, "--mode easgd --synchronous", 5.28, adam(beta_1=0.9)),
        ({}, "--mode easgd --compress fp16", 5.28, adam(beta_1=0.9)),
        ({"lr": 0.002}, "--mode gem", 5.28, {"gem_adaptive": True, "gem_lr": 0.0002}),
        ({}, "--mode gem --no-gem-adaptive", round(8**0.5, 12), {}),
        (MOMENTUM, "--mode gem", round(8**0.5, 12), {}),
    ],
)
def test_workers_step_with_the_models_optimizer_and_keep_what_was_given(defaults, flags, rate, options) -> None:
    module = ModuleType("model")
    module.get_model = partial(nn.Linear, 8, 4)
    module.get_model.defaults = defaults
    line = command()
    given = line.parse(shlex.split(flags))
    resolved = ResolvedConfig(ModelSource(module, "model", "a model"), None, None, {}, (), labelled(8))
    manager = build_manager(line, given, VirtualWorld(9), resolved.with_options(line, given), output=None)
    manager.close()
    scale = fitted(manager)
    assert (scale.rate, scale.options) == (rate, options)


@pytest.mark.parametrize(("mode", "batches"), [("local", 30), ("easgd", 30), ("gem", 30), ("allreduce", 6)])
def test_a_short_run_raises_the_rate_of_a_wide_model_less(mode: str, batches: int) -> None:
    def rate(module: nn.Module) -> float:
        job = manager_of(6, Algo("adam" if mode == "allreduce" else None, mode=mode), epochs=2).job
        return fit_scale(JobPlan.of(job), SimpleNamespace(batches=batches), module).scale.rate

    narrow = rate(nn.Linear(8, 4))
    assert narrow > 5
    assert rate(nn.Linear(2500, 625, device="meta")) == pytest.approx(5 / 1250 / 0.001)
    assert rate(nn.Embedding(2500, 625, device="meta")) == narrow


def test_a_model_in_float16_keeps_sgd() -> None:
    assert fitted(manager_of(4, Algo(mode="local")), dtype=torch.float16) == Scale(4, 2, 1.0)


@pytest.mark.parametrize(
    ("workers", "batches", "epochs", "said"),
    [
        (4, 2, 1, "4 workers: an epoch has 2 batches, and the run 1 step: start at most 2 workers"),
        (32, 29, 20, "32 workers: an epoch has 29 batches, and the run 20 steps: start at most 28 workers"),
        (16, 100, 4, "16 workers: an epoch has 100 batches, and the run 28 steps: start at most 11 workers"),
        (11, 100, 4, None),
        (3, 6, 1, None),
    ],
)
def test_too_few_data_get_one_line(workers, batches, epochs, said, caplog: pytest.LogCaptureFixture) -> None:
    warn_of_few_batches(JobPlan.of(manager_of(workers, Algo(**DOWNPOUR), epochs=epochs).job), batches)
    assert caplog.messages == ([f"the data are too few for {said}, or lower --batch"] if said else [])


@pytest.mark.parametrize("kind", ["files", "generator"])
def test_idle_workers_do_not_raise_the_rate(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    x, y = labelled(12)
    data = Rows(x, y, 4) if kind == "files" else Batches(cut(x, y, [4] * 3))
    run = train_here(VirtualWorld(6), data, Algo("sgd", mode="allreduce"), partial(nn.Linear, 8, 4))
    assert run.history["scale"]["rate"] == 3
    assert sum("too few for 5 workers: an epoch has 3 batches" in message for message in caplog.messages) == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("world", "mode"), [(VirtualWorld, "downpour"), (on_one_host, "downpour"), (VirtualWorld, "allreduce")]
)
def test_it_trains_as_a_loop_with_the_larger_batch_and_rate(world: Any, mode: str) -> None:
    x, y = integers(8 * 2 * 30)
    algo = Algo("sgd", mode=mode, loss="mse", **(SYNCHRONOUS if mode == "downpour" else {}))
    run = train_here(world(9), Batches(cut(x, y, [2] * 240)), algo, linear)
    module = linear()
    for step, (features, labels) in enumerate(cut(x, y, [16] * 30)):
        optimizer = torch.optim.SGD(module.parameters(), lr=0.01 * (1 + 7 * min(1, step / 3)))
        optimizer.zero_grad()
        nn.functional.mse_loss(module(torch.from_numpy(features)), torch.from_numpy(labels)).backward()
        optimizer.step()
    torch.testing.assert_close(run.state, module.state_dict(), rtol=0, atol=1e-12)
    assert run.last["lr"] == pytest.approx(0.08)


def test_fit_the_log_the_history_and_the_dry_run_say_it(caplog: pytest.LogCaptureFixture) -> None:
    said = "for 8 workers, --aggregate 4"
    options = {"epochs": 1, "batch": 5, "verbose": False, **DOWNPOUR}
    with caplog.at_level(logging.INFO, "nnlo"):
        history = nnlo.fit(nn.Linear(8, 4), labelled(80), comm=VirtualWorld(9), **options)
    assert caplog.messages.count("scale='auto': " + said.replace("--aggregate 4", "aggregate=4")) == 1
    assert history["scale"] == {"workers": 8, "rate": 1, "warmup": 0, "options": {"aggregate": 4}}
    assert (history["arguments"]["aggregate"], history["arguments"]["synchronous"]) == (4, False)
    assert said in str(manager_of(8, Algo(**DOWNPOUR), batch=5, epochs=1).rehearse())


@pytest.mark.sampled(3)
@pytest.mark.parametrize("workers", [2, 8])
@pytest.mark.parametrize("options", [{}, {"lr": 0.02}, {"momentum": 0.5}, {"lr": 0.02, "scale": "auto"}], ids=str)
def test_downpour_stays_asynchronous(workers: int, options: dict[str, Any]) -> None:
    assert learn(workers, DOWNPOUR | options).last["staleness"]["max"] > 0


def learn(workers: int, settings: dict[str, Any], **options: Any) -> Run:
    make = partial(nn.Linear, 8, 4)
    algo = Algo(**(settings if "mode" in settings else DOWNPOUR | settings))
    return train_here(VirtualWorld(workers + 1), Rows(*labelled(64), 4), algo, make, **options)


@pytest.mark.slow
def test_a_resumed_run_keeps_what_was_chosen(tmp_path: Path) -> None:
    whole = learn(8, {}, epochs=2, checkpoint=tmp_path, checkpoint_interval=1)
    first = min(path for path in tmp_path.iterdir() if path.is_dir())
    assert same_bits(learn(8, {}, epochs=2, restore=first).state, whole.state)
    assert learn(2, {}, epochs=3, restore=tmp_path).history["scale"] == whole.history["scale"]
    anew = learn(4, {"scale": "auto"}, epochs=3, restore=tmp_path)
    assert ("scale" in anew.history, anew.last["lr"]) == (False, pytest.approx(0.01))


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["local", "easgd", "gem"])
def test_a_resumed_run_keeps_the_workers_optimizer(mode: str, tmp_path: Path) -> None:
    first = learn(3, {"mode": mode}, checkpoint=tmp_path / "new").history["scale"]
    refitted = first["options"] | ({"elastic_force": 0.7} if mode == "easgd" else {})
    resumed = learn(2, {"mode": mode}, epochs=2, restore=tmp_path / "new")
    assert resumed.history["scale"] == first | {"options": refitted}
    anew = learn(2, {"mode": mode, "scale": "auto"}, epochs=2, restore=tmp_path / "new").history["scale"]
    assert anew["options"] and anew["options"].items() <= first["options"].items()
    with pytest.raises(OptionsError, match=r"the saved run had --(worker-optimizer adam|gem-adaptive)"):
        learn(3, {"mode": mode, "scale": "off"}, epochs=2, restore=tmp_path / "new")
    learn(2, {"mode": mode}, checkpoint=tmp_path / "sgd")
    assert (
        learn(3, {"mode": mode, "scale": "auto"}, epochs=2, restore=tmp_path / "sgd").history["scale"]["options"] == {}
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{"mode": "local", "worker_optimizer_params": {"weight_decay": 0.1}}, {"mode": "gem"}], ids=str
)
def test_the_workers_state_is_resumed_bit_for_bit(settings: dict[str, Any], tmp_path: Path) -> None:
    whole = learn(3, settings, epochs=2, checkpoint=tmp_path, checkpoint_interval=1)
    first = min(path for path in tmp_path.iterdir() if path.is_dir())
    assert same_bits(learn(3, settings, epochs=2, restore=first).state, whole.state)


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
