"""The calls behind the files in v0_9_0/, which version 0.9.0 wrote. Most train on the files of v0_8_0.py.

That version scores validation files in batches of 256, whatever `batch` says. A summed loss shows that size, so
the trainings that go on from its files name it.
"""

import contextlib
import json
import signal
from pathlib import Path

from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.optimize.journal import read_trial_journal
from tests.released import v0_1_0_third, v0_8_0
from tests.released.trainings import FORMAT1, EpochCounter
from tests.released.v0_8_0 import BATCH, CLASSES, FILES, SPLIT, WholeFiles

FOLDER = FORMAT1.with_name("v0_9_0")
#: Options of `v0_8_0.train`. Each of these runs has the aligned order.
FITS = {
    "chunks": SPLIT,
    "chunks_sorted": {**SPLIT, "is_sorted": True},
    "chunks_own_buffer": {**SPLIT, "shuffle_buffer": 320},
    "chunks_held_out": {**SPLIT, "train_split": 0.8},
    "chunks_whole_batches": {"mode": "allreduce", "chunk_rows": 150},
    "load_data": {**SPLIT, "data": WholeFiles},
}
#: Contiguous files have the stratified order, and the others the aligned one.
ASYNCHRONOUS = {
    "chunks": {"mode": "downpour", "chunk_rows": 150},
    "contiguous": {"mode": "downpour", "chunk_rows": None},
    "load_data": {"mode": "downpour", "data": WholeFiles, "is_sorted": True},
}
CHECKPOINT = {"checkpoint": "stored", "restore": "auto", "keep": 1}

VAL_BATCH = 256
TRAIN_FILE = "events4.h5"
EPOCH_SAMPLES = FILES[TRAIN_FILE]
#: Their 370 rows make a batch of 256 and one of 114.
VAL_FILES = ["events0.h5", "events1.h5"]
SUMMED = {"batch": 16, "optimizer": "sgd", "seed": 4, "metrics": [], "device": "cpu", "verbose": False}
#: The number of workers, and options of `fit`. Without workers, one process trains.
EARLY_STOPS = {
    "single_process": (0, {}),
    "split": (3, SPLIT),
}

#: The files that a search validates on, and its options.
SEARCHES = {
    "validation_files": ([f"stored/{name}" for name in VAL_FILES], {}),
    "held_out": (None, {"train_split": 0.6}),
}

#: Settings that train on format1/inputs. That version's `val_batch` did not make the batches of files smaller.
EXPERIMENTS = {
    "val_batch": {
        "workers": 2,
        "mode": "allreduce",
        "model": "linear.py",
        "train_data": "train.list",
        "val_data": "val.list",
        "loss": f"{__name__}:summed_squares",
        "optimizer": "sgd",
        "lr": 0.002,
        "batch": 8,
        "val_batch": 4,
        "epochs": 2,
        "seed": 7,
    },
}


def build_zero_layer(inputs, outputs):
    layer = nn.Linear(inputs, outputs)
    nn.init.zeros_(layer.weight)
    nn.init.zeros_(layer.bias)
    return layer


def absolute_loss(output, labels):
    return (output - nn.functional.one_hot(labels, CLASSES)).abs().sum() / BATCH


def summed_loss(output, labels):
    return (output - nn.functional.one_hot(labels, CLASSES)).square().sum()


def summed_squares(output, labels):
    """The stored experiment names this function, so it must keep its name and module."""
    return (output.flatten() - labels.flatten()).square().sum()


#: A record ends with a hash of the weights. With these options, no CPU has to round them.
EXACT = {"layer": build_zero_layer, "loss": absolute_loss, "lr": 2.0**-5, "momentum": 0.0, "fused": False}


def fit(name, interrupt_at=0, **changes):
    """Start or resume a synchronous training in the folder `stored`."""
    return v0_8_0.train(callbacks=[EpochCounter(interrupt_at)], **CHECKPOINT, **FITS[name], **changes)


def fit_asynchronously(name, interrupt_at=0):
    """Start or resume an asynchronous training in the folder `stored`."""
    return v0_8_0.train(callbacks=[EpochCounter(interrupt_at)], **CHECKPOINT, **ASYNCHRONOUS[name])


def replay(name):
    return v0_8_0.train(replay="stored/run.record", val_batch=VAL_BATCH, **EXACT, **ASYNCHRONOUS[name])


def fit_until_early_stop(name, interrupt_at=0):
    """Start or resume a training with a summed loss in the folder `stored`. It ends with its best weights."""
    workers, options = EARLY_STOPS[name]
    v0_8_0.write_files(chunk_rows=None, is_sorted=False)
    model = build_zero_layer(6, CLASSES)
    history = nnlo.fit(
        model,
        [TRAIN_FILE],
        VAL_FILES,
        loss=summed_loss,
        lr=0.018,
        epochs=20,
        val_batch=VAL_BATCH,
        early_stopping="val_loss,<,3",
        restore_best_weights=True,
        callbacks=[EpochCounter(interrupt_at)],
        comm=VirtualWorld(workers + 1) if workers else None,
        **SUMMED,
        **CHECKPOINT,
        **options,
    )
    return {"weights": v0_1_0_third.list_weights(model), **v0_1_0_third.summarize(history)}


def write_search_files():
    """A search knows its files by their bytes, which may change with h5py's version. So they are stored with it."""
    Path("stored").mkdir()
    with contextlib.chdir("stored"):
        v0_8_0.write_files(chunk_rows=None, is_sorted=False)


def build_network(width):
    return nn.Sequential(nn.Linear(6, width), nn.Tanh(), nn.Linear(width, CLASSES))


def search(name, interrupt_at=0):
    val_files, options = SEARCHES[name]
    return run_search(val_files, interrupt_at, **options)


def run_search(val_files, interrupt_at, **options):
    """Start or resume a search in the folder `stored`. It is preempted once it has begun `interrupt_at` epochs."""
    epochs_begun = 0

    class Preemption(nnlo.Callback):
        """Counts outside itself, since each trial resets the attributes of callbacks."""

        def on_epoch_begin(self, epoch, logs):
            nonlocal epochs_begun
            epochs_begun += 1
            if epochs_begun == interrupt_at:
                signal.raise_signal(signal.SIGUSR1)

    options = {"trials": 4, "hyper_opt": "random", **options}
    if not Path("stored").exists():
        write_search_files()
    result = nnlo.search(
        build_network,
        {"width": (2, 6), "lr": (1e-3, 1e-2, "log")},
        ["stored/events3.h5", "stored/events4.h5"],
        val_files,
        loss=summed_loss,
        epochs=3,
        callbacks=[Preemption()],
        checkpoint="stored/search",
        opt_restore=True,
        **SUMMED,
        **options,
    )
    trials = {key: [trial[key] for trial in result.trials] for key in ("width", "lr", "value")}
    return {"weights": v0_1_0_third.list_weights(result.best_model), **trials}


def read_statuses():
    return [trial.status for trial in read_trial_journal(Path("stored/search")).trials]


def write_experiment(name):
    """The experiment has two equal runs, of which the stored folder has the first."""
    runs = [{"name": "first"}, {"name": "second"}]
    Path("experiment.yaml").write_text(json.dumps({"experiment": EXPERIMENTS[name], "runs": runs}))
