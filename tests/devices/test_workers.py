"""Workers on a device train as on the CPU, and only their exchanges cross to the host."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from nnlo import Algo, Callback
from nnlo.comm.virtual import VirtualWorld
from nnlo.comm.virtual.local import LocalWorld
from nnlo.errors import OptionsError, TrainingError
from nnlo.logs import LOG
from nnlo.tensors import staging
from tests.support.jobs import Batches, Rows, Run, cut, labelled, on_one_host, train_here

BATCH = 8
BATCH_BYTES = BATCH * (8 * 4 + 8)
EASGD = {"optimizer": None, "mode": "easgd", "sync_every": 3, "elastic_force": 0.3}
GEM = {"optimizer": None, "mode": "gem"}
DANA = {"optimizer": "momentum", "mode": "dana", "weight_decay": 0.01}
ADAM = {"optimizer": "adam", "lr": 0.01}
#: The options of `Algo` and of the manager, and the number of ranks.
SETUPS: dict[str, tuple[dict[str, Any], dict[str, Any], int]] = {
    "downpour": (ADAM, {}, 3),
    "synchronous": ({"synchronous": True}, {}, 3),
    "sync-every": ({"sync_every": 3, "local_lr": 0.01}, {}, 3),
    "pipeline": ({"pipeline": True}, {}, 3),
    "gem": (GEM, {}, 3),
    "dana": (DANA, {}, 3),
    "easgd": (EASGD, {}, 3),
    "servers": ({}, {"num_servers": 2}, 4),
    "teams": ({}, {"num_processes": 2}, 5),
    "compressed": ({"compress": "fp16", "compress_down": "fp16"}, {}, 3),
}
ONE_PROCESS = {
    "adam": ADAM,
    "momentum": {"optimizer": "sgd", "lr": 0.05, "momentum": 0.9},
    "rmsprop": {"optimizer": "rmsprop", "lr": 0.01},
    "radam": {"optimizer": "RAdam", "lr": 0.01},
    "sync-every": {"sync_every": 2},
    "easgd": EASGD,
    "gem": GEM,
    "dana": DANA,
}


def normalised() -> nn.Module:
    """With buffers of both kinds, and parameters that cannot be aligned in the flat vector."""
    return nn.Sequential(nn.Linear(8, 13, bias=False), nn.BatchNorm1d(13), nn.Tanh(), nn.Linear(13, 4))


def wide() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 400), nn.Tanh(), nn.Linear(400, 4))


VECTOR_BYTES = 4 * (9 * 400 + 401 * 4)


def batches(count: int, bad: tuple[int, ...] = ()) -> Batches:
    parts = cut(*labelled(BATCH * count), [BATCH] * count)
    for index in bad:
        parts[index][0][0, 0] = np.nan
    return Batches(parts)


def train_on(device: object, world: Any, algo: dict[str, Any], make: Callable[[], nn.Module], **options: Any) -> Run:
    algo = algo if "optimizer" in algo else {"optimizer": "sgd", "lr": 0.05, **algo}
    run = train_here(world, options.pop("data", None) or batches(6), Algo(**algo), make, device=str(device), **options)
    assert run.history["devices"][-1] == str(device)
    return run


def assert_same_result(there: Run, here: Run) -> None:
    torch.testing.assert_close(there.state, here.state, rtol=1e-3, atol=1e-5)
    for name in ("loss", "val_loss", "lr", "updates", "refused", "samples"):
        figures = [[epoch.get(name, 0) for epoch in run.history["epochs"]] for run in (there, here)]
        assert figures[0] == pytest.approx(figures[1], rel=1e-4, nan_ok=True), name


@pytest.mark.sampled(4)
@pytest.mark.parametrize("setup", SETUPS)
def test_the_result_is_that_of_the_cpu(setup: str, device: torch.device) -> None:
    algo, options, ranks = SETUPS[setup]
    options = {**options, "data": batches(9, bad=(4,)), "val": batches(1), "epochs": 2}
    assert_same_result(*(train_on(on, VirtualWorld(ranks), algo, normalised, **options) for on in (device, "cpu")))


def test_workers_measure_their_own_weights(device: torch.device) -> None:
    there, here = (
        train_on(on, VirtualWorld(3), EASGD, normalised, worker_accuracy=True).history["workers"]
        for on in (device, "cpu")
    )
    assert there == {peer: pytest.approx(figures, rel=1e-4) for peer, figures in here.items()}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("setup", ONE_PROCESS)
def test_one_process_leaves_out_the_same_updates_as_on_the_cpu(setup: str, device: torch.device) -> None:
    options = {"data": batches(9, bad=(4, 8)), "val": batches(1), "epochs": 2, "schedule": "cosine"}
    there, here = (train_on(on, LocalWorld(2), ONE_PROCESS[setup], normalised, **options) for on in (device, "cpu"))
    assert there.last["refused"]
    assert_same_result(there, here)


def test_one_process_records_the_rate_of_its_last_step(device: torch.device, monkeypatch: pytest.MonkeyPatch) -> None:
    """The refused update at the end of the epoch is alone in the journal, as it can be after a slow step."""
    monkeypatch.setattr("nnlo.roles.server.device_worker.MOST_LAG_UPDATES", 8)
    options = {"data": batches(9, bad=(4, 8)), "val": batches(1), "epochs": 2, "schedule": "cosine"}
    assert_same_result(*(train_on(on, LocalWorld(2), ADAM, normalised, **options) for on in (device, "cpu")))


@pytest.mark.parametrize("options", [{"ema": 0.5}, {"rounds": 5, "schedule": "cosine"}, {"rounds": 5}], ids=str)
def test_one_process_follows_what_goes_by_steps(options: dict[str, Any], device: torch.device) -> None:
    options = {**options, "data": batches(8, bad=(2,))}
    assert_same_result(*(train_on(on, LocalWorld(2), ADAM, normalised, **options) for on in (device, "cpu")))


def test_one_process_ends_after_too_many_bad_updates(device: torch.device) -> None:
    with pytest.raises(TrainingError, match="in a row were inf or nan"):
        train_on(device, LocalWorld(2), ADAM, wide, data=batches(16, bad=tuple(range(2, 16))))


@pytest.mark.parametrize(("world", "algo"), [(LocalWorld, ADAM), (VirtualWorld, EASGD)])
def test_a_resumed_run_ends_like_a_whole_one(
    world: Any, algo: dict[str, Any], device: torch.device, tmp_path: Any
) -> None:
    whole = train_on("cpu", world(2), algo, normalised, epochs=3)
    folder = tmp_path / "checkpoints"
    train_on(device, world(2), algo, normalised, checkpoint=folder)
    train_on("cpu", world(2), algo, normalised, epochs=2, checkpoint=folder, restore=folder)
    assert_same_result(train_on(device, world(2), algo, normalised, epochs=3, checkpoint=folder, restore=folder), whole)


def test_hogwild_is_refused(device: torch.device) -> None:
    with pytest.raises(OptionsError, match=r"--hogwild .* --device cpu"):
        train_on(device, on_one_host(3), {"hogwild": True}, wide)


def test_hogwild_takes_the_cpu_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    warnings = []
    monkeypatch.setattr(LOG, "warning", lambda text, *_, **__: warnings.append(text))
    run = train_here(on_one_host(3), batches(4), Algo("sgd", hogwild=True), wide)
    assert set(run.history["devices"]) == {"cpu"}
    assert sum("uses no GPU" in text for text in warnings) == 1


# What crosses.


def count_further_batches(count: Counter[str], further: int, train: Callable[[Rows], object]) -> Counter[str]:
    """What `further` more batches add to the counts, apart from the batches themselves."""
    totals = []
    for number in (6, 6, 6 + further):  # the first run tries the device's kernels
        count.clear()
        train(Rows(*labelled(BATCH * number), BATCH))
        totals.append(count.copy())
    totals[2].subtract(totals[1])
    totals[2]["to device"] -= further * BATCH_BYTES
    return totals[2]


@pytest.mark.parametrize(
    "algo",
    [ADAM, ONE_PROCESS["momentum"], {**ADAM, "loss": nn.CrossEntropyLoss(torch.linspace(1, 2, 4)), "clip_norm": 1.0}],
    ids=["adam", "momentum", "class weights"],
)
def test_in_one_process_nothing_crosses_for_a_batch_but_its_sums(
    algo: dict[str, Any], device: torch.device, count: Counter[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nnlo.roles.server.device_worker.MOST_LAG_SECONDS", math.inf)
    added = count_further_batches(count, 18, lambda data: train_on(device, LocalWorld(2), algo, wide, data=data))
    assert added["to device"] == added["blocking"] == 0
    assert added["to host"] <= 18 * 5 * 8


@pytest.mark.parametrize("algo", [EASGD, GEM, DANA, ONE_PROCESS["rmsprop"]], ids=["easgd", "gem", "dana", "rmsprop"])
def test_in_one_process_no_vector_crosses(algo: dict[str, Any], device: torch.device, count: Counter[str]) -> None:
    added = count_further_batches(count, 12, lambda data: train_on(device, LocalWorld(2), algo, wide, data=data))
    assert added["to device"] == 0
    assert added["to host"] <= 12 * 32
    assert added["blocking"] <= 12 // algo.get("sync_every", 1) + 1


@pytest.mark.parametrize(
    ("setup", "world"),
    [
        *((setup, on_one_host) for setup in ("downpour", "synchronous", "sync-every", "gem", "dana", "easgd")),
        *((setup, VirtualWorld) for setup in ("downpour", "pipeline", "servers", "compressed")),
    ],
)
def test_one_vector_crosses_each_way_for_an_exchange(
    setup: str, world: Any, device: torch.device, count: Counter[str]
) -> None:
    algo, options, ranks = SETUPS[setup]
    added = count_further_batches(
        count, 6, lambda data: train_on(device, world(ranks), algo, wide, data=data, **options)
    )
    exchanges = 6 // algo.get("sync_every", 1)
    nbytes = VECTOR_BYTES // 2 if "compress" in algo else VECTOR_BYTES
    assert added["blocking"] == exchanges
    assert added["to host"] == pytest.approx(exchanges * nbytes, rel=0.01)
    assert added["to device"] == pytest.approx(exchanges * nbytes, rel=0.01)


def test_the_gradient_of_a_model_with_counters_crosses_once(device: torch.device, count: Counter[str]) -> None:
    def make() -> nn.Module:
        return nn.Sequential(nn.Linear(8, 400), nn.BatchNorm1d(400), nn.Linear(400, 4))

    added = count_further_batches(count, 3, lambda data: train_on(device, VirtualWorld(2), {}, make, data=data))
    assert added["to host"] == pytest.approx(3 * (VECTOR_BYTES + 4 * 4 * 400), rel=0.01)


def test_the_gradient_and_the_next_batch_travel_during_the_computation(
    device: torch.device, count: Counter[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nnlo.roles.compute.gradient_download.PART_BYTES", 1024)
    seen = []

    class Watched(nn.Sequential):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            hidden = self[1](self[0](x))
            if self.training and not x.is_cpu:
                start = count["to host"]
                hidden.register_hook(lambda _: seen.append(count["to host"] - start))
            return self[2](hidden)

    class Progress(Callback):
        changes_training = False
        may_stop = False

        def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
            sent.append(len(starts) - batch)

    sent: list[int] = []
    starts = []
    start_batch = staging.Staging.start_batch
    monkeypatch.setattr(staging.Staging, "start_batch", lambda *given: starts.append(1) or start_batch(*given))
    data = Rows(*labelled(BATCH * 4), BATCH)
    train_on(device, VirtualWorld(2), {}, lambda: Watched(*wide()), data=data, callbacks=[Progress()])
    assert seen[0] == 0  # the first pass is only watched
    assert min(seen[1:]) >= 4 * 400 * 4  # the last layer's
    assert sent[:3] == [sent[3] + 1] * 3  # one ahead, until there is none


def test_a_gradient_that_comes_in_several_steps_arrives_whole(
    device: torch.device, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nnlo.roles.compute.gradient_download.PART_BYTES", 1)

    class Repeated(nn.Sequential):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            x = self[0](x)
            for _ in range(2):
                x = (
                    checkpoint(self[1], x, use_reentrant=True, preserve_rng_state=False)
                    if x.requires_grad
                    else self[1](x)
                )
            return x

    def make() -> nn.Module:
        return Repeated(nn.Linear(8, 4), nn.Linear(4, 4))

    assert_same_result(*(train_on(on, VirtualWorld(2), {}, make) for on in (device, "cpu")))


def test_a_batch_without_labels_that_count_sends_zeros(device: torch.device) -> None:
    data = batches(4)
    data.batches[2][1][:] = -100
    algo = {"loss": nn.CrossEntropyLoss()}
    assert_same_result(*(train_on(on, VirtualWorld(2), algo, wide, data=data) for on in (device, "cpu")))


@pytest.mark.parametrize("has_streams", [True, False])
def test_vectors_of_several_pieces_arrive_whole(
    has_streams: bool, device: torch.device, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_streams:
        monkeypatch.delattr(torch.get_device_module(device), "Stream", raising=False)
    monkeypatch.setattr(staging, "PIECE_BYTES", 64)
    copies = staging.Staging(device)
    host = torch.rand(50)
    expected = host * 2
    there = copies.mirror(host)
    copies.upload(there, host)
    host.zero_()
    copies.download((host, there.mul_(2)))
    assert torch.equal(host, expected)
