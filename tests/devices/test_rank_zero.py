"""The master, validation, checkpoints, prediction and the landscape on a device."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import nnlo
import nnlo.landscape
from nnlo.comm.costs import Costs
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.manager import session
from nnlo.model import evaluate, get_loss, get_metrics
from nnlo.model.replica import evaluate_on_device
from nnlo.roles.server.store import MasterStore
from nnlo.validation.assistant import PieceScorer
from tests.support.jobs import labelled

X, Y = map(torch.from_numpy, labelled(24))
DATA = TensorDataset(X, Y)


class Net(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        torch.manual_seed(0)
        # A bias before BatchNorm has a gradient of mere rounding errors, which Adam and signs turn into whole steps.
        first = nn.Linear(8, 5, bias=False)
        self.layers = nn.Sequential(first, nn.BatchNorm1d(5), nn.Dropout(dropout), nn.Linear(5, 4))
        self.unused = nn.Parameter(torch.ones(3))
        self.shift = torch.arange(4.0)

    def forward(self, x):
        return self.layers(x) + self.shift


def fit(dropout=0.0, ranks=3, **options):
    model = Net(dropout)
    options = {"batch": 6, "epochs": 2, "loss": nn.CrossEntropyLoss(), "deterministic": True, **options}
    options.setdefault("mode", "downpour")
    history = nnlo.fit(model, DATA, DATA, comm=VirtualWorld(ranks), verbose=False, **options)
    return {**model.state_dict(), "val_loss": history["epochs"][-1]["val_loss"]}


def assert_same(device, first, second):
    torch.testing.assert_close(first, second, **({"rtol": 0, "atol": 0} if device.type == "standin" else {}))


MASTERS = {
    "adamw": {"optimizer": "adamw", "ema": 0.5},
    "nadam": {
        "optimizer": "nadam",
        "optimizer_params": {"weight_decay": 0.1, "foreach": False},  # torch's default differs by device
        "synchronous": True,
        "clip_norm": 0.5,
    },
    "late": {"optimizer": "momentum", "weight_decay": 0.1, "aggregate": 3, "delay_compensation": 0.1},
    "codecs": {"optimizer": "sgd", "compress": "sign", "compress_down": "topk:ratio=0.3"},
    "no ties": {"optimizer": "sgd", "compress_down": "topk:ratio=0.3"},
    "easgd": {"mode": "easgd"},
    "gem": {"mode": "gem"},
    "dana": {"mode": "dana"},
    "vote": {"mode": "vote"},
}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("options", MASTERS.values(), ids=MASTERS)
def test_the_master_steps_on_its_device_as_on_the_cpu(device, monkeypatch, options):
    if options is MASTERS["codecs"] and device.type != "standin":
        pytest.skip("signs have equal magnitudes, so a device's rounding decides which of them top-k keeps")
    expected = fit(**options)
    places = set()
    merge = MasterStore._merge
    monkeypatch.setattr(MasterStore, "_merge", lambda *args: places.add(args[2].device) or merge(*args))
    assert_same(device, fit(master_gpu=True, **options), expected)
    assert places == {device}


def test_only_packed_votes_cross_on_the_master(device, count):
    def count_bytes(**options):
        count.clear()
        fit(mode="sign", zero="plus", epochs=1, **options)
        return torch.tensor([count["to device"], count["to host"]])

    long, short = (count_bytes(batch=batch, master_gpu=True) - count_bytes(batch=batch) for batch in (4, 6))
    packed = -(-sum(parameter.numel() for parameter in Net().parameters()) // 8)
    assert (long - short).tolist() == [2 * packed, packed]  # one step more


def test_several_servers_refuse_master_gpu():
    with pytest.raises(OptionsError, match="drop `master_gpu`"):
        fit(ranks=4, n_servers=2, master_gpu=True)


RESUMED = {
    "master": {
        "optimizer": "adam",
        "master_gpu": True,
        "synchronous": True,
        "compress": "qsgd",
        "compress_down": "sign",
    },
    "allreduce": {"mode": "allreduce", "optimizer": "nadam", "compress": "powersgd"},
    "easgd": {"mode": "easgd", "synchronous": True, "worker_optimizer": "adam"},
}


@pytest.mark.parametrize("options", RESUMED.values(), ids=RESUMED)
def test_resuming_gives_the_same_bits(tmp_path, options):
    expected = fit(0.3, checkpoint=tmp_path / "whole", **options)
    fit(0.3, epochs=1, checkpoint=tmp_path / "half", **options)
    torch.testing.assert_close(fit(0.3, restore=tmp_path / "half", **options), expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    "options",
    [
        {"mode": "allreduce", "optimizer": "adam"},
        {"synchronous": True, "optimizer": "nadam", "compress": "topk:ratio=0.3"},
    ],
    ids=["allreduce", "downpour"],
)
def test_checkpoints_move_between_cpu_and_device(tmp_path, options):
    options = {**options, "lr": 1e-3, "optimizer_params": {"eps": 1e-3}}  # else Adam magnifies rounding errors
    fit(epochs=1, checkpoint=tmp_path, device="cpu", **options)
    fit(epochs=2, checkpoint=tmp_path, restore=tmp_path, master_gpu=True, **options)
    moved = fit(epochs=3, restore=tmp_path, device="cpu", **options)
    torch.testing.assert_close(moved, fit(epochs=3, device="cpu", **options), rtol=1e-5, atol=1e-6)


def test_validation_waits_for_the_device_only_at_its_end(device, count):
    model = Net().layers
    loss = get_loss("categorical_crossentropy")
    metrics = get_metrics(["acc", "auc", "f1"], loss)
    batches = list(zip(X.split(4), Y.split(4), strict=True))
    placed = copy.deepcopy(model).to(device)
    count.clear()
    results = evaluate_on_device(placed, batches, loss, metrics)
    assert count["blocking"] <= 2
    assert results == pytest.approx(evaluate(model, batches, loss, metrics), rel=1e-12)


def keep_on_cpu(monkeypatch, rank):
    take_devices = session.take_devices

    async def take(*arguments, **keywords):
        assignment = await take_devices(*arguments, **keywords)
        assignment.devices[rank] = "cpu"
        return assignment

    monkeypatch.setattr(session, "take_devices", take)


def test_workers_on_devices_share_the_validation_of_a_cpu(monkeypatch):
    keep_on_cpu(monkeypatch, 0)
    pieces = []
    answer = PieceScorer.answer
    monkeypatch.setattr(PieceScorer, "answer", lambda *args: pieces.append(args[1].count) or answer(*args))
    model = Net()
    x, y = map(torch.from_numpy, labelled(240))
    world = VirtualWorld(3, costs=Costs(compute=1e-3, offload=1e-2, notice=0.01))
    loss = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0, 4.0]))
    history = nnlo.fit(model, DATA, TensorDataset(x, y), batch=12, epochs=1, loss=loss, comm=world, verbose=False)
    assert sum(pieces) > 5
    assert history["epochs"][-1]["val_loss"] == pytest.approx(loss(model.eval()(x), y).item(), rel=1e-5)


def test_coins_of_a_vote_need_one_kind_of_device(monkeypatch):
    keep_on_cpu(monkeypatch, 1)
    with pytest.raises(OptionsError, match="give all workers the same `device`"):
        fit(mode="sign", zero="random", exchange="collective")


def test_prediction_runs_on_the_device_and_leaves_the_model(device):
    model = Net()
    model.layers[3].bias = model.tied = nn.Parameter(torch.ones(4))
    places = set()
    model.register_forward_hook(lambda _, __, output: places.add(output.device))
    outputs = nnlo.predict(model, X, batch=10, deterministic=True)
    assert places == {device}
    torch.testing.assert_close(outputs, model.eval()(X))


def test_the_landscape_is_that_of_the_cpu(device):
    model = Net()
    other = copy.deepcopy(model)
    other.layers[0].weight.data.mul_(0.5)
    places = set()
    model.register_forward_hook(lambda _, __, output: places.add(output.device))
    loss = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0, 4.0]))
    options = {"measure": "spectrum,path", "eigenvalues": 2, "lanczos_steps": 3, "points": 3, "batch": 12}
    here, there = (
        nnlo.landscape.analyze(model, loss, DATA, DATA, others=[other], device=name, **options)
        for name in ("cpu", device.type)
    )
    assert device in places
    for name in ("eigenvalues", "barrier", "loss"):
        assert there[name] == pytest.approx(here[name], rel=1e-4, abs=1e-6)
