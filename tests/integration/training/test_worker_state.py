"""A rank 0 that does not train validates and saves with the first worker's extra state and new buffers."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn

import nnlo
import nnlo.landscape
from nnlo.callbacks import Callback
from nnlo.comm.costs import Costs, Fault, FaultKind, Host
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError
from nnlo.model import load_weights
from tests.support.stateful import (
    FLIPPED,
    LAYERS,
    Constant,
    InAttribute,
    InCreatedBuffer,
    InExtraState,
    InGrowingBuffer,
    InLateConstants,
    X,
    Y,
    build,
    fit,
    score,
)

LAYOUTS = {
    "asynchronous": {"mode": "downpour"},
    "synchronous": {"mode": "downpour", "synchronous": True},
    "easgd": {"mode": "easgd"},
    "gem": {"mode": "gem"},
    "pipeline": {"mode": "downpour", "pipeline": True},
    "aggregators": {"mode": "downpour", "n_masters": 2},
    "servers": {"mode": "downpour", "n_servers": 2},
    "teams": {"mode": "downpour", "n_processes": 2},
    "votes": {"mode": "sign", "exchange": "server"},
    "allreduce": {"mode": "allreduce"},
    "gossip": {"mode": "dsgd"},
}


def list_losses(history):
    return [epoch["val_loss"] for epoch in history["epochs"]]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("layout", list(LAYOUTS))
@pytest.mark.parametrize("layer", LAYERS)
def test_the_last_validation_scores_the_returned_model(layer, layout, caplog):
    model = build(layer)
    history = fit(model, epochs=2, comm=VirtualWorld(7), **LAYOUTS[layout])
    assert list_losses(history)[-1] == pytest.approx(score(model), rel=1e-5)
    assert "validates without" not in caplog.text


@pytest.mark.sampled(1)
@pytest.mark.parametrize("layer", LAYERS)
def test_one_worker_gives_the_history_of_one_process(layer):
    assert list_losses(fit(build(layer), comm=VirtualWorld(2))) == pytest.approx(list_losses(fit(build(layer))))


def test_validation_follows_constants_that_change_late(tmp_path):
    alone = build(InLateConstants)
    expected = list_losses(fit(alone))
    assert expected[-1] == pytest.approx(score(alone), rel=1e-5)
    options = {"checkpoint": tmp_path, "restore": "auto"}
    fit(build(InLateConstants), epochs=2, comm=VirtualWorld(4), **options)
    history = fit(build(InLateConstants), comm=VirtualWorld(4), **options)
    assert list_losses(history) == pytest.approx(expected, rel=1e-4)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ranks", [1, 4])
@pytest.mark.parametrize("layer", LAYERS)
def test_the_best_weights_score_what_the_history_says(layer, ranks, tmp_path):
    model = build(layer)
    options = {"comm": VirtualWorld(ranks)} if ranks > 1 else {}
    history = fit(model, FLIPPED, 4, restore_best_weights=True, save_best="val_loss", output=tmp_path, **options)
    assert history["best_weights"]["epoch"] < 4
    assert score(model, FLIPPED) == pytest.approx(min(list_losses(history)), rel=1e-5)
    paths = [*tmp_path.glob("*_best.pt"), *tmp_path.glob("*_weights.pt")]
    assert len(paths) == 2
    for path in paths:
        state = torch.load(path)
        assert state.keys() == model.state_dict().keys()
        torch.testing.assert_close(state, model.state_dict(), rtol=0, atol=0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ranks", [1, 4])
@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(("start", "drift"), [(5, 0.05), (50, -0.3)])  # before and after the best validation
def test_the_best_weights_have_the_constants_of_their_validation(start, drift, resumes, ranks, tmp_path):
    def train(epochs, **options):
        model = build(partial(InLateConstants, start, drift))
        comm = {"comm": VirtualWorld(ranks)} if ranks > 1 else {}
        return model, fit(model, FLIPPED, epochs, **options, **comm)

    options = {"restore_best_weights": True, "checkpoint": tmp_path, "restore": "auto"}
    if resumes:
        train(3, **options)
    model, history = train(4, **options)
    assert list_losses(history) == pytest.approx(list_losses(train(4)[1]), rel=1e-4)
    assert history["best_weights"]["epoch"] < 3
    torch.testing.assert_close(model.state_dict(), train(history["best_weights"]["epoch"])[0].state_dict())


def test_a_buffer_that_the_best_weights_lack_is_named(caplog):
    fit(build(partial(InCreatedBuffer, start=90)), FLIPPED, 4, restore_best_weights=True)
    assert caplog.text.count("the best weights lack the buffer '0.mean'") == 1


def test_a_sparse_buffer_that_changes_gets_a_warning(caplog):
    class Graph(InGrowingBuffer):
        def __init__(self):
            super().__init__()
            self.register_buffer("edges", torch.eye(2).to_sparse())

        def forward(self, x):
            if self.training and len(self.means) > 3:
                self.edges = 0.9 * self.edges
            return super().forward(x)

    fit(build(Graph), epochs=1, comm=VirtualWorld(3))
    [warning] = [text for text in caplog.messages if "validates without" in text]
    assert "'0.edges'" in warning


def test_no_worker_validates_with_a_state_of_its_own(caplog):
    fit(build(InExtraState), mode="downpour", share_validation=True, val_batch=8, comm=VirtualWorld(4))
    assert caplog.text.count("cannot share a model whose extra state") == 1


def test_virtual_ranks_are_not_told_to_give_an_option_that_they_have(caplog):
    fit(build(InExtraState), mode="local", share_validation=True, val_batch=8, comm=VirtualWorld(4))
    [warning] = [text for text in caplog.messages if "validates alone" in text]
    assert warning.endswith("run on real ranks, by mpirun")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("layer", LAYERS)
@pytest.mark.parametrize("options", [{}, {"mode": "downpour", "block_size": 3, "restore_best_weights": True}])
def test_the_best_model_of_a_search_has_the_state_of_its_score(layer, options):
    comm = VirtualWorld(4) if options else None
    settings = {"trials": 1, "epochs": 2, "batch": 32, "seed": 1, "verbose": False, "comm": comm, **options}
    result = nnlo.search(lambda: build(layer), {"lr": (0.01, 0.05)}, (X, Y), (X, Y), **settings)
    assert score(result.best_model) == pytest.approx(result.best_value, rel=1e-5)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("layer", [InGrowingBuffer, InCreatedBuffer])
@pytest.mark.parametrize("ranks", [1, 3])
def test_a_fresh_model_loads_the_files_with_new_buffers(layer, ranks, tmp_path):
    comm = VirtualWorld(ranks) if ranks > 1 else None
    history = fit(build(layer), FLIPPED, comm=comm, save_best="val_loss", snapshots_per_epoch=1, output=tmp_path)
    losses = [epoch["val_loss"] for epoch in history["epochs"]]
    for suffix in ("pt", "safetensors"):
        model = build(layer)
        load_weights(model, next(tmp_path.glob(f"*_best.{suffix}")))
        assert score(model, FLIPPED) == pytest.approx(min(losses), rel=1e-5)
    [snapshots] = tmp_path.glob("*_snapshots")
    result = nnlo.landscape.analyze(
        model, "cross_entropy", (X, FLIPPED), runs={"run": snapshots}, measure="plane", grid=3
    )
    [path] = result["plane"]["trajectories"]
    assert path["loss"][-3:] == pytest.approx(losses, rel=1e-5)
    assert score(model, FLIPPED) == pytest.approx(min(losses), rel=1e-5)


def test_a_buffer_that_training_has_not_resized_has_to_fit(tmp_path):
    def build_with(size):
        model = build(InGrowingBuffer)
        model.register_buffer("table", torch.ones(size))
        return model

    fit(build_with(3), epochs=1, save_best="val_loss", output=tmp_path)
    path = next(tmp_path.glob("*_best.pt"))
    with pytest.raises(DataError, match="size mismatch for table"):
        load_weights(build_with(4), path)
    with pytest.raises(DataError, match="the model has no table"):
        load_weights(build(InGrowingBuffer), path)


def test_a_model_that_does_not_load_strictly_gets_its_new_buffers(tmp_path):
    class Loose(nn.Sequential):
        def load_state_dict(self, state):
            return super().load_state_dict(state, strict=False)

    trained = Loose(*build(InCreatedBuffer))
    fit(trained, epochs=1, save_best="val_loss", output=tmp_path)
    model = Loose(*build(InCreatedBuffer))
    load_weights(model, next(tmp_path.glob("*_best.pt")))
    assert model[0].mean == trained[0].mean


def test_refused_weights_leave_the_model_as_it_was(tmp_path):
    trained = build(InGrowingBuffer)
    fit(trained, epochs=1, save_best="val_loss", output=tmp_path)
    path = next(tmp_path.glob("*_best.pt"))
    other = nn.Sequential(InGrowingBuffer(), nn.Linear(8, 3))
    with pytest.raises(DataError, match=r"1.weight is \(2, 8\) there"):
        load_weights(other, path)
    assert other[0].means.tolist() == [0]
    trained.append(nn.BatchNorm1d(2, affine=False))
    with pytest.raises(DataError, match=r"it lacks 2.running_mean"):
        load_weights(trained, path)


def test_a_snapshot_has_the_state_of_its_epoch(tmp_path):
    history = fit(build(InExtraState), comm=VirtualWorld(4), snapshots_per_epoch=1, output=tmp_path)
    scores = []
    for path in sorted(tmp_path.glob("*snapshots*/*.safetensors"))[-3:]:
        model = build(InExtraState)
        load_weights(model, path)
        scores.append(score(model))
    assert scores == pytest.approx(list_losses(history), rel=1e-5)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("direct", [False, True], ids=["messages", "shared memory"])
def test_the_state_changes_neither_the_weights_nor_the_time(direct):
    def train(layer):
        model = build(layer)
        world = VirtualWorld(5, hosts=[Host(tuple(range(5)), 5)], costs=Costs(jitter=0.3), direct=direct)
        return fit(model, mode="downpour", comm=world)["seconds"], model[1].weight.tolist()

    assert train(InExtraState) == train(InAttribute)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("layer", "warnings"), [(InExtraState, 1), (Constant, 0), (nn.Identity, 0)])
def test_the_loss_of_the_first_worker_warns_once_if_it_had_a_state(layer, warnings, caplog):
    world = VirtualWorld(4, costs=Costs(notice=1e-3), faults=[Fault(1, 3, FaultKind.DIE)])
    fit(build(layer), mode="downpour", comm=world)
    assert caplog.text.count("validates without") == warnings


def test_a_resumed_run_validates_as_an_uninterrupted_one(tmp_path):
    train = partial(fit, synchronous=True, mode="downpour")
    train(build(InExtraState), epochs=1, checkpoint=tmp_path, comm=VirtualWorld(3))
    resumed = train(build(InExtraState), restore=tmp_path, comm=VirtualWorld(3))
    assert list_losses(resumed) == list_losses(train(build(InExtraState), comm=VirtualWorld(3)))


def test_the_state_does_not_undo_what_a_callback_has_just_set():
    class Annealing(Callback):
        def on_train_batch_end(self, batch, logs):
            model[0].mean += 1

    class Offset(InExtraState):
        def forward(self, x):
            return x - 0.1 * self.mean

    model = build(Offset)
    seen = []

    class Watching(Callback):
        def on_epoch_end(self, epoch, logs):
            seen.append(model[0].mean)

    fit(model, mode="downpour", synchronous=True, callbacks=[Annealing(), Watching()], comm=VirtualWorld(3))
    assert seen == [12, 24, 36]


def test_a_cache_that_validation_has_extended_keeps_its_length():
    class Positions(nn.Module):
        length = 1

        def __init__(self):
            super().__init__()
            self.register_buffer("table", torch.zeros(1, 1))

        def forward(self, x):
            if len(x) > self.length:
                self.length = len(x)
                self.table = 1e-3 * torch.arange(float(len(x)))[:, None]
            return x + self.table[: len(x)]

    history = fit(build(Positions), val_batch=len(X), comm=VirtualWorld(3))
    assert len(list_losses(history)) == 3
