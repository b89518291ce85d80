"""The trainings behind the stored checkpoints and records. They run in a copy of format1/inputs, by relative paths.

The order of samples shows in every result, since the labels are noisy and the learning rates are high. Checkpointed
runs have a smooth loss, so that another CPU's rounding stays far below `TOLERANCE`. A record ends with a hash of the
weights, so recorded runs are exact in float32: integer data, an absolute loss, and rates that are powers of two.
"""

import json
import shutil
import signal
import tarfile
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import h5py
import numpy as np
import pytest

from nnlo import Algo, Callback, H5Data, ModelPytorch, MPIManager
from nnlo.checkpoint.store import MASTER_FILE, find_latest_checkpoint
from nnlo.comm.costs import Costs, Host
from nnlo.comm.virtual import VirtualWorld
from tests.mpi.launch import available
from tests.support.loops import warnings_of_nnlo

FORMAT1 = Path(__file__).parent / "format1"
FORMAT2 = FORMAT1.with_name("format2")
TOLERANCE = {"rtol": 1e-4, "atol": 1e-5}
TRAIN_FILES = {"a.h5": 70, "b.h5": 50, "c.h5": 72}
SAMPLES = sum(TRAIN_FILES.values())
EPOCHS = 3
MID_EPOCH = SAMPLES + 56
#: With rows of this many float32 numbers, the default shuffle buffer of 32 MiB holds two thirds of the samples.
WIDE_ROW = 2**16

needs_mpich = pytest.mark.skipif("mpich" not in available(), reason="MPICH is not installed here")


@dataclass(frozen=True)
class Training:
    """Options of `Algo` and `MPIManager`. `workers=0` trains in one process, without the virtual clock."""

    algo: dict
    manager: dict = field(default_factory=dict)
    workers: int = 2
    one_host: bool = False
    norm: bool = False
    wide: bool = False
    interrupt_at: int = MID_EPOCH


ADAM = {"optimizer": "adam", "lr": 0.05}
SGD = {"optimizer": "sgd", "lr": 0.02}
MOMENTUM = {"optimizer": "momentum", "lr": 0.01, "momentum": 0.5}
EXACT = {"optimizer": "sgd", "lr": 2.0**-5, "loss": "mae", "fused": False}

CHECKPOINTS = {
    "asynchronous": Training(ADAM, {"schedule": "cosine", "early_stopping": "val_loss,<,5"}, workers=3, norm=True),
    "synchronous": Training({**MOMENTUM, "synchronous": True}),
    "easgd": Training({"mode": "easgd", "sync_every": 2, "elastic_lr": 0.01, "elastic_momentum": 0.5}),
    "gem": Training({"mode": "gem", "gem_lr": 0.002}),
    "error_feedback": Training({**SGD, "compress": "topk:ratio=0.5", "error_feedback": True}),
    "two_masters": Training(SGD, {"num_masters": 2}, workers=3),
    "shared_memory": Training(ADAM, one_host=True),
    "single_process": Training(ADAM, workers=0),
    "allreduce": Training({**ADAM, "mode": "allreduce"}),
    "local": Training({"mode": "local", "worker_optimizer_params": {"lr": 0.02}, "outer_momentum": 0.5}),
    "gossip": Training({**SGD, "mode": "dsgt"}, workers=3),
    "fixed_shards": Training(SGD, {"data_split": "even"}),
    "train_split": Training(SGD, {"train_split": 0.75, "val_list": None}),
    "one_buffer": Training(SGD, {"shuffle_buffer": None}),
    "default_buffer": Training(SGD, {"shuffle_buffer": None}, wide=True),
    "end_of_epoch": Training(ADAM, interrupt_at=0),
}
RECORDS = {
    "asynchronous": Training(EXACT, workers=3),
    "default_buffer": Training(EXACT, {"shuffle_buffer": None}, wide=True),
}


class EpochCounter(Callback):
    """A user's callback with state. With `interrupt_at`, it preempts the job after that many samples."""

    def __init__(self, interrupt_at=0):
        self.interrupt_at = interrupt_at
        self.epochs = 0
        if interrupt_at:  # each update waits for a batch hook, which gives asynchronous updates another order
            self.on_train_batch_end = self._interrupt

    def _interrupt(self, batch, logs):
        if 0 < self.interrupt_at <= logs["samples"]:
            self.interrupt_at = 0
            signal.raise_signal(signal.SIGUSR1)

    def on_epoch_end(self, epoch, logs):
        self.epochs += 1

    def state_dict(self):
        return {"epochs": self.epochs}

    def load_state_dict(self, state):
        self.epochs = state["epochs"]


def copy_inputs(folder):
    shutil.copytree(FORMAT1 / "inputs", folder, dirs_exist_ok=True)


def unpack(archive, name, target, folder=FORMAT1):
    """Copy the folder `name` out of FOLDER/ARCHIVE.tar.xz."""
    with tarfile.open(folder / f"{archive}.tar.xz") as tar:
        for member in tar:
            if member.isfile() and member.name.startswith(f"{name}/"):
                path = Path(target, member.name.removeprefix(f"{name}/"))
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(tar.extractfile(member).read())


def read_expected(name):
    return json.loads((FORMAT1 / "expected" / f"{name}.json").read_text())


def widen_files():
    """Pad the rows of the data in the current folder with columns that the model ignores: too large to be stored."""
    for name in [*TRAIN_FILES, "val.h5"]:
        with h5py.File(name, "r+") as file:
            features = file.pop("features")[:]
            file["features"] = np.pad(features, ((0, 0), (0, WIDE_ROW - features.shape[1])))


def build_world(training, slow_worker):
    if not training.workers:
        return None
    ranks = training.workers + 1
    hosts = [Host(tuple(range(ranks)), cores=ranks)] if training.one_host else None
    costs = Costs(compute=lambda rank, samples: samples * (2.0**-10, 3 * 2.0**-11)[rank == slow_worker])
    return VirtualWorld(ranks, hosts=hosts, costs=costs, direct=training.one_host)


def train(training, *, epochs=EPOCHS, interrupt_at=0, slow_worker=2, **options):
    """Train in the current folder; returns the final weights and the part of the history that is repeatable."""
    counter = EpochCounter(interrupt_at)
    defaults = {"val_list": "val.list", "shuffle_buffer": 40, "seed": 7, "output": None, "device": "cpu"}
    manager = MPIManager(
        build_world(training, slow_worker),
        H5Data(8),
        Algo(**{"optimizer": None, "loss": "mse", "metrics": (), **training.algo}),
        ModelPytorch(None, "linear.py", norm=training.norm),
        epochs,
        "train.list",
        callbacks=[counter],
        **{**defaults, **training.manager, **options},
    )
    history = manager.train()
    weights = {name: value.flatten().tolist() for name, value in manager.model.state_dict().items()}
    return {
        **weights,
        **learning_curves(history),
        "restored_at": [entry["samples"] for entry in history["restored"]],
        "callback_epochs": counter.epochs,
    }


def learning_curves(history):
    return {key: [entry[key] for entry in history["epochs"]] for key in ("samples", "updates", "loss", "val_loss")}


def assert_close(result, expected):
    assert result.keys() == expected.keys()
    for key, values in expected.items():
        found, wanted = np.asarray(result[key]), np.asarray(values)
        assert (found.shape, found.dtype) == (wanted.shape, wanted.dtype), key
        np.testing.assert_allclose(found, wanted, err_msg=key, **TOLERANCE)


@contextmanager
def gives_no_warning():
    """A search that a release has begun goes on without a warning."""
    with warnings_of_nnlo() as warnings:
        yield
    assert not warnings


def read_adam_steps():
    """The steps that the master's optimizer has counted, in the latest checkpoint of the folder `stored`."""
    saved = find_latest_checkpoint(Path("stored")).read_tree(MASTER_FILE)["stepper"]["algorithm"]["optimizer"]
    (member,) = saved.get("optimizers", [saved])  # a run with a scheduler stores a list of optimizers
    optimizer = member.get("optimizer", member)  # the state of a user's own optimizer lies one level deeper
    (steps,) = {int(state["step"]) for state in optimizer["state"].values()}
    return steps


def read_released(folder, kind, name):
    """The result that a release has reached from one of its stored runs."""
    return json.loads((folder / f"{kind}.json").read_text())[name]


def unpack_run(folder, kind, name, target="stored"):
    """Copy a stored run of a release to `target`; returns its result from `read_released`."""
    unpack(kind, name, target, folder)
    return read_released(folder, kind, name)


def assert_same_loop(name, result, expected):
    """With a master, the release counted a step of both workers as one batch for BatchNorm, and a resume counts two."""
    if name.endswith("with_master"):
        counted = np.add(expected["1.num_batches_tracked"], sum(expected["steps"])).tolist()
        moved = {key: result[key] for key in ("1.running_mean", "1.running_var", "val_loss")}
        assert np.isfinite(np.concatenate(list(moved.values()))).all()
        expected = {**expected, **moved, "1.num_batches_tracked": counted}
    assert_close(result, expected)


def assert_trains_on(result, released):
    """Check a resumed run whose numbers may differ from those that the release has reached from the same checkpoint.

    The run must begin where the release stopped, keep the history until there, and count the release's samples in each
    further epoch. Check separately that the weights and the optimizer's state have arrived.
    """
    assert result["restored_at"] == released["restored_at"]
    assert result["samples"] == released["samples"]
    stored_epochs = sum(samples <= released["restored_at"][0] for samples in released["samples"])
    assert stored_epochs < len(released["samples"])
    for key in ("updates", "loss", "val_loss"):
        assert result[key][:stored_epochs] == pytest.approx(released[key][:stored_epochs], rel=1e-4), key
    assert result["loss"][-1] < result["loss"][0]
    assert np.isfinite([*result["weights"], *result["val_loss"]]).all()
