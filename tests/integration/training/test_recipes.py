"""With a user's recipe and no mode, steps are synchronous at the user's rate, and what counted batches still does."""

import logging
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR, StepLR

import nnlo
from nnlo.cli.experiment import TrainingRunFactory
from nnlo.cli.training import command
from nnlo.comm.costs import Costs
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.resolve.training import build_manager
from tests.support.jobs import on_one_host, same_bits
from tests.support.recipes import MOMENTUM, cnn, fit_digits

BATCHES = 14
#: All batches are alike, so that a plain loop need not know which of them make a step.
X = torch.tensor([[1.0, -2.0]], dtype=torch.float64).repeat(BATCHES, 1)
Y = torch.ones(BATCHES, 1, dtype=torch.float64)


def linear():
    torch.manual_seed(0)
    return nn.Linear(2, 1).double()


def fit(comm, model=None, **options):
    options = {"batch": 1, "loss": "mse", "epochs": None if "rounds" in options else 2, "seed": 0, **options}
    return nnlo.fit(model or linear(), (X, Y), comm=comm, verbose=False, **options)


def world_of(times, make=VirtualWorld):
    return make(1 + len(times), costs=Costs(compute=lambda peer, samples: times[peer - 1], jitter=0.05))


def is_stale(history):
    return history["epochs"][-1]["staleness"]["max"] > 0


class StepSizes(nnlo.Callback):
    changes_training = False

    def __init__(self):
        self.sizes = []

    def on_train_batch_end(self, batch, logs):
        self.sizes.append(logs["samples"] - sum(self.sizes))


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("options", "rate"),
    [
        ({"lr": 0.02}, 0.02),
        ({"optimizer_params": {"lr": 0.02}}, 0.02),
        ({"optimizer": lambda model: torch.optim.Adam(model.parameters(), 0.02)}, 0.02),
        ({"scheduler": partial(StepLR, step_size=9)}, 0.001),
        ({"optimizer": "momentum"}, 0.04),
        ({"optimizer": "sgd", "lr": 0.02, "scale": "auto"}, 0.08),
        ({"lr": 0.02, "loss": nn.MSELoss(reduction="sum")}, 0.02),
        ({"lr": 0.02, "n_servers": 2, "compress_down": "fp16"}, 0.02),
    ],
)
def test_a_recipe_gets_synchronous_steps_and_one_line(options, rate, caplog):
    with caplog.at_level(logging.INFO, "nnlo"):
        history = fit(VirtualWorld(5), **options)
    assert not is_stale(history)
    assert history["epochs"][-1]["lr"] == pytest.approx(rate)
    assert sum("scale='auto'" in line and "synchronous=False" in line for line in caplog.messages) == 1


@pytest.mark.sampled(6)
@pytest.mark.parametrize(
    "options",
    [
        {"mode": "downpour"},
        {"synchronous": False},
        {"scale": "off"},
        {"staleness": "none"},
        {"max_staleness": 9},
        {"aggregate": 2},
        {"pipeline": True},
        {"delay_compensation": 0.1},
        {"n_servers": 2, "compress_down": "topk:ratio=0.5"},
        {"lr": None},
        {"lr": None, "optimizer": "sgd"},
    ],
    ids=str,
)
def test_what_stays_asynchronous(options):
    history = fit(VirtualWorld(5), **{"lr": 0.02, **options})
    assert is_stale(history)
    assert "scale" not in history


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.02)


@pytest.mark.parametrize("mode", ["local", "easgd"])
@pytest.mark.parametrize("optimizer", [sgd, partial(torch.optim.SGD, lr=0.02)], ids=["function", "partial"])
def test_workers_keep_the_rate_of_a_users_sgd(mode, optimizer):
    assert fit(VirtualWorld(3), mode=mode, optimizer=optimizer)["epochs"][-1]["lr"] == 0.02


def test_elastic_momentum_refuses_a_function_whatever_its_name():
    with pytest.raises(OptionsError, match="would not use your optimizer"):
        fit(VirtualWorld(3), mode="easgd", optimizer=sgd, elastic_momentum=0.9)


def test_an_experiment_stays_asynchronous():
    options = {"model": "mlp", "lr": 0.1}
    manager = TrainingRunFactory().build_manager(options, VirtualWorld(3), ((X, Y), None), output=None)
    manager.close()
    assert not manager.job.scaled(None).algorithm.synchronous


@pytest.mark.parametrize("defaults", [MOMENTUM, {"optimizer": "adam", "lr": 0.05}])
def test_the_rate_of_a_model_file_is_the_users(defaults, tmp_path):
    path = tmp_path / "net.py"
    path.write_text(
        "import torch\n"
        "def get_model(): return torch.nn.Linear(2, 2)\n"
        "def get_datasets(): return (torch.randn(16, 2), torch.arange(16) % 2), None\n"
        f"get_model.defaults = {defaults}\n"
    )
    line = command()
    options = line.parse(["--model", str(path), "--batch", "2", "--epochs", "2"])
    history = build_manager(line, options, VirtualWorld(5), output=None, verbose=False).train()
    assert not is_stale(history)
    assert history["epochs"][-1]["lr"] == MOMENTUM["lr"]


@pytest.mark.sampled(4)
@pytest.mark.parametrize("make", [VirtualWorld, on_one_host])
@pytest.mark.parametrize("times", [(1, 1, 1, 1), (1, 2.2, 2.2, 30)], ids=["equal", "unequal"])
@pytest.mark.parametrize("rounds", [None, 37])
@pytest.mark.parametrize("has_scheduler", [True, False])
def test_rounds_the_scheduler_and_the_average_count_batches(make, times, rounds, has_scheduler):
    total = rounds or 3 * BATCHES
    cycle = partial(OneCycleLR, max_lr=0.02, total_steps=total)
    options = {"rounds": rounds} if rounds else {"epochs": 3}
    if has_scheduler:
        options |= {"scheduler": cycle, "scheduler_interval": "step"}
    trained = linear()
    seen = StepSizes()
    fit(world_of(times, make), trained, **MOMENTUM, ema=0.9, callbacks=[seen], **options)
    assert (sum(seen.sizes), max(seen.sizes)) == (total, 4)

    model = linear()
    optimizer = torch.optim.SGD(model.parameters(), MOMENTUM["lr"], MOMENTUM["momentum"])
    scheduler = cycle(optimizer) if has_scheduler else StepLR(optimizer, 1, gamma=1.0)
    average = torch.optim.swa_utils.AveragedModel(model, multi_avg_fn=torch.optim.swa_utils.get_ema_multi_avg_fn(0.9))
    for size in seen.sizes:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(X), Y).backward()
        optimizer.step()
        for _ in range(size):
            scheduler.step()
            average.update_parameters(model)
    torch.testing.assert_close(trained.state_dict(), average.module.state_dict(), rtol=0, atol=1e-12)


def test_a_fast_worker_fills_the_step_for_a_slow_one():
    seen = StepSizes()
    history = fit(world_of((4, 1)), **MOMENTUM, callbacks=[seen])
    assert history["epochs"][-1]["ranks"]["2"]["samples"] == BATCHES
    assert seen.sizes.count(2) >= BATCHES - 4


def test_validations_count_batches():
    history = fit(VirtualWorld(3), lr=0.01, val_data=(X, Y), validate_every=4, epochs=1)
    assert [entry["samples"] for entry in history["validations"]] == [4, 8, 12, 14]


def test_a_scheduler_for_the_updates_of_one_process_is_not_stepped_past_its_end():
    cycle = partial(OneCycleLR, max_lr=0.02, total_steps=4 * BATCHES // 2)
    history = fit(VirtualWorld(5), sync_every=2, scheduler=cycle, scheduler_interval="step", epochs=4)
    assert history["epochs"][-1]["lr"] < 0.001


@pytest.mark.sampled(2)
@pytest.mark.parametrize("more", [{}, {"n_servers": 2}, {"compress": "fp16", "compress_down": "fp16"}], ids=str)
def test_rounds_resume_to_the_same_bits_and_can_be_extended(more, tmp_path):
    options = {**MOMENTUM, "rounds": 33, "schedule": "linear", "ema": 0.9, **more}
    whole = linear()
    fit(VirtualWorld(5), whole, checkpoint=tmp_path, checkpoint_interval=1, keep=9, **options)
    for source in (min(path for path in tmp_path.iterdir() if path.is_dir()), tmp_path):
        resumed = linear()
        fit(VirtualWorld(5), resumed, restore=source, **options)
        assert same_bits(resumed.state_dict(), whole.state_dict())
    assert fit(VirtualWorld(5), restore=tmp_path, **options | {"rounds": 50})["epochs"][-1]["samples"] == 50


@pytest.mark.sampled(2)
@pytest.mark.parametrize("make", [VirtualWorld, on_one_host])
@pytest.mark.parametrize(("before", "after"), [(1, 4), (4, 1), (2, 4)])
def test_a_recipe_resumes_without_stale_gradients_on_any_number_of_workers(make, before, after, tmp_path):
    fit(make(1 + before) if before > 1 else None, checkpoint=tmp_path, checkpoint_interval=1, **MOMENTUM)
    first = min(path for path in tmp_path.iterdir() if path.is_dir())
    history = fit(make(1 + after) if after > 1 else None, restore=first, epochs=4, **MOMENTUM)
    assert [entry["staleness"]["max"] for entry in history["epochs"]] == [0] * 4
    assert [entry["samples"] for entry in history["epochs"]] == [14, 28, 42, 56]
    assert (history["epochs"][-1]["updates"], history["epochs"][-1]["lr"]) == (-(-BATCHES // after), MOMENTUM["lr"])


def test_scale_auto_raises_the_rate_of_a_resumed_recipe(tmp_path):
    fit(VirtualWorld(5), optimizer="sgd", lr=0.01, checkpoint=tmp_path)
    history = fit(VirtualWorld(5), optimizer="sgd", lr=0.01, restore=tmp_path, epochs=3, scale="auto")
    assert history["epochs"][-1]["lr"] == pytest.approx(0.04)


@pytest.mark.parametrize("mode", [None, "downpour"])
def test_a_replay_takes_the_steps_of_its_record(mode, tmp_path):
    recorded = linear()
    fit(VirtualWorld(4), recorded, lr=0.01, mode=mode, record=tmp_path / "record")
    replayed = linear()
    assert is_stale(fit(VirtualWorld(4), replayed, lr=0.01, replay=tmp_path / "record")) == (mode is not None)
    assert same_bits(replayed.state_dict(), recorded.state_dict())


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("workers", "recipe"), [(2, MOMENTUM), (4, MOMENTUM), (16, {"optimizer": "adamw", "lr": 0.01})]
)
def test_the_default_learns_as_allreduce_does_and_does_not_wait(workers, recipe):
    one_slow = [4] + [1] * (workers - 1)
    options = {"epochs": 10, "schedule": "cosine", **recipe}  # at a constant rate, single epochs differ by 0.03
    allreduce = fit_digits(cnn(), world_of(one_slow), mode="allreduce", **options)
    equal = fit_digits(cnn(), world_of([1] * workers), **options)
    unequal = fit_digits(cnn(), world_of(one_slow), **options)
    reference, *accuracies = (history["epochs"][-1]["val_acc"] for history in (allreduce, equal, unequal))
    assert reference > 0.9
    assert min(accuracies) > reference - 0.02
    assert unequal["seconds"] < 0.6 * allreduce["seconds"]
