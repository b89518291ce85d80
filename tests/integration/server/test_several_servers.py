"""Several parameter servers train as one does, which other tests compare with plain torch."""

from __future__ import annotations

import gc
import weakref
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from nnlo import Algo, Callback, MPIManager
from nnlo.comm.base import SENT
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError, TrainingError
from nnlo.optim.module_optimizer import explain_inseparable
from nnlo.roles.server.pipelined_worker import PipelinedWorker
from nnlo.roles.shards.channel import CopyingLink, ShardedChannel
from nnlo.storage.serialize import deserialize
from tests.support.jobs import Built, Rows, Run, labelled, same_bits, train_here
from tests.support.sliced_model import SGD, Network

SAMPLES, BATCH, EPOCHS = 72, 8, 2


def grouped(model: nn.Module) -> torch.optim.Optimizer:
    biases = [parameter for parameter in model.parameters() if parameter.dim() == 1]
    matrices = [parameter for parameter in model.parameters() if parameter.dim() > 1]
    return torch.optim.AdamW([{"params": biases, "weight_decay": 0.0}, {"params": matrices}], lr=0.01)


def learn(servers: int, workers: int, algo: dict[str, Any], world: Any = None, **options: Any) -> Run:
    ranks = servers + workers * options.get("num_processes", 1)
    world = world or VirtualWorld(ranks, costs=Costs(compute=1e-3, jitter=0.3, bandwidth=1e6), seed=servers)
    data = options.pop("data", None) or Rows(*labelled(SAMPLES), BATCH)
    val = Rows(*labelled(24, seed=1), BATCH)
    options = {"epochs": EPOCHS, "schedule": "cosine", "val": val, "num_servers": servers, **options}
    return train_here(world, data, Algo(**algo), Network, **options)


def figures(run: Run) -> list[Any]:
    names = ("samples", "updates", "refused", "loss", "val_loss", "lr", "usages")
    return [[entry.get(name) for name in names] for entry in run.history["epochs"]]


def assert_close(first: Run, second: Run) -> None:
    torch.testing.assert_close(first.state, second.state, rtol=1e-5, atol=1e-6)


TOGETHER = {**SGD, "synchronous": True}
#: The number of workers, and the algorithm. One asynchronous worker is as repeatable as several synchronous ones.
#: torch's fused steps round the last few elements of a range differently, which shows where slices move these.
SAME = {
    "synchronous": (3, TOGETHER),
    "adam": (3, {"optimizer": "adam", "lr": 0.01, "synchronous": True, "clip_value": 0.1, "fused": False}),
    "shapes": (2, {"optimizer": "adafactor", "synchronous": True}),
    "function": (2, {"optimizer": grouped, "synchronous": True}),
    "pipeline": (2, {**TOGETHER, "pipeline": True}),
    "topk": (2, {**TOGETHER, "compress": "topk:ratio=0.1", "compress_down": "fp16"}),
    "qsgd": (2, {**TOGETHER, "compress": "qsgd:levels=300", "compress_down": "sign", "fused": False}),
    "easgd": (3, {"mode": "easgd", "synchronous": True, "sync_every": 2}),
    "easgd, compressed": (2, {"mode": "easgd", "synchronous": True, "compress": "bins:bits=3"}),
    "sign": (3, {"mode": "sign"}),
    "vote": (2, {"mode": "vote", "count_usages": True, "optimizer": "adam"}),
    "asynchronous": (1, {**SGD, "compress_down": "bf16"}),
    "aggregate": (1, {**SGD, "aggregate": 4}),
    "asynchronous easgd": (1, {"mode": "easgd"}),
    "gem": (1, {"mode": "gem"}),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("what", SAME)
def test_any_number_of_servers_gives_the_same_bits_and_checkpoints(what: str, tmp_path: Path) -> None:
    workers, algo = SAME[what]
    saving = {"checkpoint_every": "0.001s", "keep": 99, "ema": 0.5 if what == "adam" else None}
    one = learn(1, workers, algo, checkpoint=tmp_path / "1", **saving)
    three = learn(3, workers, algo, checkpoint=tmp_path / "3", **saving)
    assert same_bits(three.state, one.state)
    assert figures(three) == figures(one)
    assert set(three.last["ranks"]) == {str(3 + worker) for worker in range(workers)}

    saved = {servers: sorted(filter(Path.is_dir, (tmp_path / str(servers)).iterdir())) for servers in (1, 3)}
    last = [deserialize((kept[-1] / "master.safetensors").read_bytes(), "")["stepper"] for kept in saved.values()]
    assert _shapes(last[0]) == _shapes(last[1])
    for before, after in ((1, 2), (3, 1)):
        resumed = learn(after, workers, algo, restore=saved[before][1], ema=saving["ema"])
        assert same_bits(resumed.state, one.state), f"{before} servers, then {after}"
        assert figures(resumed) == figures(one)
        assert set(resumed.history["epochs"][-1]["ranks"]) == {str(after + worker) for worker in range(workers)}


class Decayed(Built):
    """Its parameter groups begin at odd places of the flat vector."""

    def param_groups(self, model: nn.Module) -> list[dict[str, Any]]:
        return [{"params": [each for each in model.parameters() if each.dim() == 1], "weight_decay": 0.0}]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("algo", [SGD, {"optimizer": "adamw", "lr": 0.01}], ids=["sgd", "adamw"])
def test_fused_steps_of_parameter_groups_give_the_same_bits(algo: dict[str, Any]) -> None:
    def weights(servers: int) -> dict[str, Tensor]:
        builder = Decayed(lambda: nn.Sequential(nn.Linear(8, 25), nn.Tanh(), nn.Linear(25, 21), nn.Linear(21, 4)))
        arguments = (Rows(*labelled(SAMPLES), BATCH), Algo(**algo, synchronous=True), builder, EPOCHS, ["all"], None)
        manager = MPIManager(VirtualWorld(servers + 2), *arguments, num_servers=servers, output=None)
        manager.train()
        assert manager.model is not None
        return manager.model.state_dict()

    assert same_bits(weights(5), weights(1))


def _shapes(tree: Any) -> Any:
    if isinstance(tree, dict):
        return {key: _shapes(value) for key, value in tree.items()}
    if isinstance(tree, list):
        return [_shapes(value) for value in tree]
    return tuple(tree.shape) if isinstance(tree, Tensor) else tree


class Meddler(Callback):
    """Halves the rate after each epoch, and freezes a layer that several servers hold."""

    changes_training = True

    def __init__(self) -> None:
        self.seen: list[Tensor] = []

    def on_epoch_end(self, epoch: int, logs: dict[str, Any]) -> None:
        self.manager.lr /= 2
        self.manager.model.rare.requires_grad_(False)
        self.seen.append(nn.utils.parameters_to_vector(self.manager.model.parameters()).detach())


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("workers", "algo"), [(3, TOGETHER), (1, SGD), (1, {**SGD, "clip_value": 0.02})], ids=["together", "alone", "both"]
)
def test_clipping_is_global_and_callbacks_reach_all_slices(workers: int, algo: dict[str, Any]) -> None:
    callbacks = Meddler(), Meddler()
    one = learn(1, workers, {**algo, "clip_norm": 0.1}, callbacks=[callbacks[0]])
    four = learn(4, workers, {**algo, "clip_norm": 0.1}, callbacks=[callbacks[1]])
    assert_close(four, one)
    torch.testing.assert_close(callbacks[1].seen, callbacks[0].seen)


def test_teams_and_replays(tmp_path: Path) -> None:
    assert same_bits(learn(2, 2, TOGETHER, num_processes=2).state, learn(1, 2, TOGETHER, num_processes=2).state)
    recorded = learn(3, 3, SGD, record=tmp_path / "order")
    other = VirtualWorld(6, costs=Costs(compute=1e-3, jitter=0.9), seed=9)
    assert same_bits(learn(3, 3, SGD, other, replay=tmp_path / "order").state, recorded.state)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algo", [{**SGD, "max_staleness": 1}, {**TOGETHER, "backup_workers": 1}, {"mode": "gem"}])
def test_rejected_updates_reach_no_slice_and_samples_count_once(algo: dict[str, Any]) -> None:
    x, y = labelled(SAMPLES)
    x[5, 1] = np.inf
    run = learn(3, 4, algo, data=Rows(x, y, BATCH))
    assert all(value.isfinite().all() for value in run.state.values())
    assert sum(entry["refused"] for entry in run.history["epochs"]) == EPOCHS
    assert run.last["samples"] == EPOCHS * SAMPLES
    updates = sum(worker["updates"] + worker["late"] for worker in run.last["ranks"].values())
    assert run.last["bytes_up"] > updates * 4 * run.history["parameters"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("hangs", [False, True], ids=["dies", "hangs"])
@pytest.mark.parametrize("algo", [TOGETHER, SGD, {**SGD, "aggregate": 2}], ids=["together", "alone", "aggregate"])
def test_a_worker_ends_between_two_slices(algo: dict[str, Any], hangs: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A synchronous step is then the same as if the worker had died before it sent anything."""

    def world(*faults: Fault) -> VirtualWorld:
        return VirtualWorld(5, costs=Costs(compute=1e-3), faults=faults)

    before = learn(3, 2, algo, world(Fault(4, 2, FaultKind.DIE)))
    isend = ShardedChannel.isend

    def send_some(channel: Any, *arguments: Any) -> Any:
        process = channel._transport.process
        if process.id == 4 and process.steps == 3:
            channel._links[-1].send_update = lambda *_: SENT
            if not hangs:
                channel._transport.world.die(process)
        return isend(channel, *arguments)

    monkeypatch.setattr(ShardedChannel, "isend", send_some)
    run = learn(3, 2, algo, world(), stall_timeout=5)
    assert [lost["rank"] for lost in run.history["lost"]] == [4]
    assert run.last["samples"] == EPOCHS * SAMPLES
    assert "synchronous" not in algo or same_bits(run.state, before.state)


@pytest.mark.parametrize(("pipeline", "most"), [(False, 2), (True, 4)])
def test_half_of_the_slices_are_on_their_way_at_a_time(
    pipeline: bool, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    send_update = CopyingLink.send_update
    sends, on_their_way = [], []

    def counted(*arguments: Any) -> Any:
        sends.append(send_update(*arguments))
        on_their_way.append(sum(not send.ready for send in sends))
        return sends[-1]

    monkeypatch.setattr(CopyingLink, "send_update", counted)
    learn(4, 1, {**SGD, "pipeline": pipeline})
    assert (len(sends), max(on_their_way)) == (4 * EPOCHS * SAMPLES // BATCH, most)


def test_no_slice_leaves_before_the_last_reply_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next reply may arrive in the same memory, and a pipelined worker sends before it reads."""
    apply_reply = PipelinedWorker._apply_reply
    started = []

    def noted(worker: Any, reply: Any) -> None:
        started.append(len(worker._channel._sends))
        apply_reply(worker, reply)

    monkeypatch.setattr(PipelinedWorker, "_apply_reply", noted)
    learn(3, 1, {**SGD, "pipeline": True})
    assert set(started) == {0}


def test_the_loss_of_a_server_ends_the_job() -> None:
    world = VirtualWorld(5, costs=Costs(compute=1e-3))

    class Killer(Callback):
        changes_training = False

        def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
            world.die(world.processes[2])

    with pytest.raises(TrainingError, match="rank 2 is lost, a server"):
        learn(3, 2, SGD, world, callbacks=[Killer()])


@pytest.mark.parametrize("optimizer", ["sgd", "adafactor"])
def test_other_servers_keep_no_model(optimizer: str) -> None:
    built: list[weakref.ref[nn.Module]] = []
    alive = []

    def make() -> nn.Module:
        built.append(weakref.ref(model := Network()))
        return model

    class Census(Callback):
        def on_epoch_end(self, epoch: int, logs: dict[str, Any]) -> None:
            gc.collect()
            alive.append(sum(model() is not None for model in built))

    data = Rows(*labelled(SAMPLES), BATCH)
    train_here(VirtualWorld(5), data, Algo(optimizer), make, num_servers=4, callbacks=[Census()])
    assert (len(built), alive) == (5, [2])


def test_dry_run_shows_each_server_and_advises() -> None:
    world = VirtualWorld(6, costs=Costs(compute=1e-7))
    data = Rows(*labelled(SAMPLES), BATCH)
    manager = MPIManager(world, data, Algo("adam"), Built(Network), 1, ["all"], None, num_servers=2, output=None)
    report = manager.rehearse()
    assert report is not None
    assert "2 servers and 4 workers" in report
    assert "192 parameters" in report and "148 parameters" in report
    assert "--n-servers 4 at 1 Gbit/s" in report
    assert "preferably a server on each host" in report
    assert "a second server gains little at 100 Gbit/s" in report  # the fixed cost saturates any server's core


def test_dry_run_says_that_one_server_is_enough_for_slow_workers() -> None:
    world = VirtualWorld(3, costs=Costs(compute=1.0))
    data = Rows(*labelled(SAMPLES), BATCH)
    algo = Algo("adam", mode="downpour")
    report = MPIManager(world, data, algo, Built(Network), 1, ["all"], None, output=None).rehearse()
    assert report is not None
    assert "as here: one server is enough at 1, 10, 100 Gbit/s\n" in report


class Own(torch.optim.SGD):
    """Nothing is known of it."""


def hooked(model: nn.Module) -> torch.optim.Optimizer:
    optimizer = torch.optim.Rprop(model.parameters())
    optimizer.register_step_post_hook(lambda *_: None)
    return optimizer


def summing(model: nn.Module) -> torch.optim.Optimizer:
    """Its constructor creates the state of all parameters, also on servers that hold only some."""
    return torch.optim.Adagrad(model.parameters(), initial_accumulator_value=0.1)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("optimizer", ["rprop", "asgd", summing])
def test_servers_divide_an_optimizer_whose_state_does_not_start_at_zero(optimizer: Any, tmp_path: Path) -> None:
    algo = {"optimizer": optimizer, "synchronous": True}
    one = learn(1, 2, algo)
    three = learn(3, 2, algo, checkpoint=tmp_path, checkpoint_interval=1)
    assert same_bits(three.state, one.state)
    first = min(filter(Path.is_dir, tmp_path.iterdir()))
    assert same_bits(learn(2, 2, algo, restore=first).state, one.state)


def test_servers_can_divide_each_optimizer_of_torch_that_one_server_takes() -> None:
    names = {name for name, value in vars(torch.optim).items() if isinstance(value, type)}
    for name in names - {"Optimizer", "LBFGS", "SparseAdam"}:
        assert explain_inseparable(getattr(torch.optim, name)([nn.Parameter(torch.ones(2, 2))])) == "", name


@pytest.mark.parametrize(
    ("algo", "options", "message"),
    [
        ({"mode": "allreduce"}, {}, "exchange among themselves"),
        ({"hogwild": True}, {}, "does not go with --hogwild"),
        ({"mode": "sign", "rand_zero": True}, {}, "does not go with --rand-zero"),
        ({"clip_norm": 1.0, "delay_compensation": 0.1}, {}, "--clip-norm and --delay-compensation"),
        ({"synchronous": True, "compress_down": "topk"}, {}, "needs all weights at once"),
        ({"optimizer": Own}, {}, "optimizer 'own' may need all parameters at once, since .* the class .*Own: name"),
        ({"optimizer": hooked}, {}, "since it has step hooks"),
        ({"optimizer": "lbfgs"}, {}, "drop --n-servers, and give --mode allreduce"),
        ({}, {"num_masters": 2}, "does not go with --n-masters"),
        ({}, {"num_servers": 4}, "4 ranks do not divide into 4 servers and workers: start 5 or 6"),
        ({"optimizer": "adafactor"}, {"num_servers": 9, "world": VirtualWorld(10)}, "only 8 tensors"),
    ],
)
def test_what_cannot_work_is_refused(algo: dict[str, Any], options: dict[str, Any], message: str) -> None:
    with pytest.raises(OptionsError, match=message):
        learn(2, 2, algo, **options)


def test_scale_auto_counts_the_workers_and_aggregates_on_every_slice() -> None:
    run = learn(3, 8, {"optimizer": "sgd", "lr": 0.2, "scale": "auto", "pipeline": True, "clip_norm": 1.0})
    assert run.history["scale"]["workers"] == 8
    assert run.history["scale"]["options"] == {"aggregate": 4}
    assert run.last["samples"] == EPOCHS * SAMPLES
    # After four steps, the validation shows mainly how far BatchNorm's statistics have come from their start.
    assert run.last["loss"] < run.history["epochs"][0]["loss"]
    assert run.state["first.1.num_batches_tracked"] == EPOCHS * SAMPLES // BATCH


@pytest.mark.sweep
def test_workers_of_several_servers_share_a_slow_validation() -> None:
    def run(servers: int) -> Run:
        world = VirtualWorld(servers + 2, costs=Costs(compute=1e-3, offload=1e-3))
        return learn(servers, 2, TOGETHER, world, epochs=3, val=Rows(*labelled(4096, seed=1), BATCH))

    shared = run(2)
    assert figures(shared) == figures(run(1))
    assert shared.history["seconds"] < 0.9 * 3 * 4096 * 1e-3
