"""Programs for three ranks with GPUs, in which the master may train by default: `python -m ... DEVICE CASE FOLDER`."""

import copy
import importlib
import os
import signal
import sys
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from mpi4py import MPI
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import nnlo
from nnlo.errors import OptionsError, Preempted

COMM = MPI.COMM_WORLD
X = torch.randn(90, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
TRAIN, VAL = TensorDataset(X[:50], Y[:50]), TensorDataset(X[50:], Y[50:])
BATCH = 8
RATE = 0.1
#: The sizes of the batches that this rank's models have got, in training mode and in eval mode.
SEEN = {True: [], False: []}


class Net(nn.Sequential):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(nn.Linear(4, 6, bias=False), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 3))
        self.double()

    def forward(self, x):
        SEEN[self.training].append(len(x))
        return super().forward(x)


class Watcher(nnlo.Callback):
    """Counts what rank 0 computes in the last epoch and its validation, where no probe of the set-up counts."""

    def on_epoch_begin(self, epoch, logs):
        self.before = {mode: sum(sizes) for mode, sizes in SEEN.items()}

    def on_epoch_end(self, epoch, logs):
        self.trained, self.validated = (sum(SEEN[mode]) - self.before[mode] for mode in (True, False))


def train_plain(epochs):
    """The model of a plain loop, and its validation loss after each epoch."""
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), RATE, momentum=0.9)
    losses = []
    for _ in range(epochs):
        model.train()
        for x, y in DataLoader(TRAIN, BATCH):
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
        losses.append(F.cross_entropy(model.eval()(X[50:]), Y[50:]).item())
    return model, losses


def fit(model=None, data=None, val_data=VAL, callbacks=(), **options):
    """Train as `train_plain` does; returns the model, the history and the counts of rank 0."""
    model = Net() if model is None else model
    watcher = Watcher()
    optimizer = torch.optim.SGD(model.parameters(), RATE, momentum=0.9)
    options = {"epochs": 3, "verbose": False, "optimizer": optimizer, "callbacks": [watcher, *callbacks]} | options
    history = nnlo.fit(model, data or DataLoader(TRAIN, BATCH), val_data, **options)
    return model, history, COMM.bcast((watcher.trained, watcher.validated) if COMM.rank == 0 else None)


def assert_plain(model, history, epochs=3, weights_of=None):
    losses = train_plain(epochs)[1]
    assert [entry["val_loss"] for entry in history["epochs"]] == pytest.approx(losses, rel=1e-6)
    expected = train_plain(weights_of or epochs)[0]
    torch.testing.assert_close(copy.deepcopy(model).cpu().state_dict(), expected.state_dict())


def check(trains, shares_validation, **options):
    model, history, (trained, validated) = fit(**options)
    assert_plain(model, history)
    assert history.get("processes") == (COMM.size if trains else None)
    assert (trained > 0) == trains
    assert validated < len(VAL) if shares_validation else validated == len(VAL), validated
    return history


def own_gpus(folder):
    history = check(True, True)
    assert history["arguments"]["master_trains"]
    without = check(False, False, master_trains=False)
    assert history["devices"][1:] == without["devices"]
    check(True, True, master_trains=True)
    check(True, True, mode="split")
    check(False, False, mode="split", master_trains=False)
    check(True, False, share_validation=False)
    check(True, False, split_batches=True)
    check(False, False, device="cpu")
    check(False, False, device="cpu" if COMM.rank == 0 else "auto")
    for mode in ("allreduce", "downpour"):
        assert "processes" not in fit(mode=mode, data=TRAIN, batch=10)[1]
    assert fit(synchronous=True, data=TRAIN, batch=10)[1]["arguments"]["mode"] == "downpour"


def shared_gpu(folder):
    check(False, False)


def limited_gpus(folder):
    check(True, True)
    check(False, False, max_gpus=2)
    check(False, False, device=f"{torch.accelerator.current_accelerator().type}:1")


def own_loss(output, labels):
    return F.cross_entropy(output, labels)


def own_step(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def users_code(folder):
    check(True, True, loss=nn.CrossEntropyLoss())
    check(True, True, loss=F.cross_entropy, metrics=["auc"])
    check(True, False, loss=own_loss)
    check(True, False, step=own_step)
    check(True, False, validation_step=own_step)
    check(True, True, validation_step=own_step, share_validation=True)
    hooked = Net()
    if COMM.rank == 0:
        hooked[2].register_forward_hook(lambda *_: None)
    check(True, False, model=hooked)
    check(True, False, callbacks=[HookInValidation()])
    with nn.modules.module.register_module_forward_hook(lambda *_: None):
        check(True, False)


class HookInValidation(nnlo.Callback):
    def on_test_begin(self, logs):
        self.rows = []
        self.handle = nn.modules.module.register_module_forward_hook(self.count)

    def count(self, module, inputs, output):
        if isinstance(module, nn.Tanh):
            self.rows.append(len(output))

    def on_test_end(self, logs):
        self.handle.remove()
        assert sum(self.rows) == len(VAL)


class Stop(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        if epoch == 1:
            self.manager.stop("enough")


def callbacks(folder):
    model, history, _ = fit(callbacks=[Stop()])
    assert history["processes"] == COMM.size
    assert_plain(model, history, 2)
    model, history, _ = fit(early_stopping="val_loss,~<,1", min_delta=10.0, epochs=5)
    assert history["processes"] == COMM.size
    assert_plain(model, history, 2, weights_of=history["best_weights"]["epoch"])


class Preempt(nnlo.Callback):
    def on_train_batch_end(self, batch, logs):
        if batch == 2:
            os.kill(os.getpid(), signal.SIGUSR1)


def stored_runs(folder):
    with pytest.raises(Preempted):
        fit(checkpoint=folder / "preempted", callbacks=[Preempt()])
    assert check(True, True, restore=folder / "preempted")["restored"]
    for number, (first, trains) in enumerate(
        [({}, True), ({"master_trains": False}, False), ({"device": "cpu"}, False)]
    ):
        stored = {"checkpoint": folder / str(number), "restore": "auto"}
        fit(epochs=1, **first, **stored)
        assert check(trains, trains, **stored)["restored"]
        model, history, _ = fit(epochs=4, master_trains=not trains, **stored)
        assert ("processes" in history) != trains
        assert_plain(model, history, 4)
    for trains in (None, False):
        record = folder / f"record-{trains}"
        fit(record=record, master_trains=trains)
        check(trains is None, trains is None, replay=record)
    stored = {"data": TRAIN, "batch": 10, "checkpoint": folder / "downpour", "restore": "auto"}
    fit(epochs=1, mode="downpour", **stored)
    assert fit(**stored)[1]["arguments"]["mode"] == "downpour"


class FreshSamples(IterableDataset):
    def __iter__(self):
        x, y = TRAIN[0]
        generator = torch.Generator()
        generator.seed()
        return ((x + torch.rand(x.shape, generator=generator), y) for _ in range(16))


class ShardInGroup(IterableDataset):
    def __iter__(self):
        group = torch.distributed
        first, stride = (group.get_rank(), group.get_world_size()) if group.is_initialized() else (0, 1)
        return (VAL[row] for row in range(first, len(VAL), stride))


def refused(folder):
    check(False, False, batch_shares=[3, 1])
    check(True, True, batch_shares=[3, 1, 2])
    check(False, False, val_data=ShardInGroup())
    history = fit(data=FreshSamples(), batch=4)[1]
    assert history["arguments"]["mode"] == "downpour" and "processes" not in history
    with pytest.raises(OptionsError, match="4 shares for 2 workers"):
        fit(batch_shares=[1, 1, 1, 1])
    check(True, True)


class Builder(nnlo.ModelBuilder):
    def build_model(self):
        return Net()


def manager(folder):
    for master_trains, processes in [(None, COMM.size), (False, None)]:
        algo = nnlo.Algo("sgd", lr=RATE, momentum=0.9)
        arguments = COMM, DataLoader(TRAIN, BATCH), algo, Builder(None), 3, None, None
        manager = nnlo.MPIManager(*arguments, val_data=VAL, master_trains=master_trains, output=None)
        for _ in range(2):
            history = manager.train()
            scores = manager.evaluate()
            if COMM.rank == 0:
                assert history.get("processes") == processes
                assert_plain(manager.model, history)
                assert scores["val_loss"] == pytest.approx(history["epochs"][-1]["val_loss"])


def keras_losses(folder):
    keras = importlib.import_module("nnlo.keras.backend").import_keras()

    def own(labels, output):
        return keras.losses.sparse_categorical_crossentropy(labels, output)

    class Counted(keras.layers.Dense):
        def call(self, x, training=False):
            SEEN[bool(training)].append(x.shape[0] or 0)
            return super().call(x)

    scores = []
    for loss in ("sparse_categorical_crossentropy", keras.losses.SparseCategoricalCrossentropy(), own):
        keras.utils.set_random_seed(0)
        model = keras.Sequential([keras.Input((4,)), Counted(3, "softmax")])
        model.compile(keras.optimizers.SGD(RATE), loss, metrics=["accuracy"])
        _, history, (trained, validated) = fit(model, optimizer=None)
        assert trained > 0 and (validated == len(VAL)) == (loss is own), (trained, validated)
        scores.append({name: history["epochs"][-1][name] for name in ("val_loss", "val_accuracy")})
    assert scores[:2] == [pytest.approx(scores[2], rel=1e-3)] * 2


class Layouts(nnlo.Callback):
    """Notes in a folder how many workers each trial has had."""

    def __init__(self, folder):
        self.folder = folder

    def on_train_begin(self, logs):
        (self.folder / f"rank {COMM.rank} has {self.manager.job.topology.workers}").touch()


def search(folder):
    """For five ranks: a dispatcher and two blocks."""
    options = {"optimizer": "sgd", "momentum": 0.9, "epochs": 3, "block_size": 2, "callbacks": [Layouts(folder)]}
    result = nnlo.search(Net, {"lr": [RATE, 1e-3, 2e-3, 3e-3]}, DataLoader(TRAIN, BATCH), VAL, trials=4, **options)
    if COMM.rank == 0:
        torch.testing.assert_close(result.best_model.cpu().state_dict(), train_plain(3)[0].state_dict())


def function_search(folder):
    def train(trial):
        options = {"lr": trial.params["lr"], "epochs": 1, "callbacks": [Layouts(folder)], "verbose": False}
        return nnlo.fit(Net(), DataLoader(TRAIN, BATCH), VAL, **options)["epochs"][-1]["val_loss"]

    nnlo.search(train, {"lr": [RATE, 1e-3, 2e-3, 3e-3]}, trials=4, block_size=2)


if __name__ == "__main__":
    kind, case, path = sys.argv[1:]
    if kind == "standin":
        importlib.import_module("tests.support.standin")
    globals()[case](Path(path))
