"""The calls behind the files in v0_10_0/, which version 0.10.0 wrote. They train on the files of v0_8_0.py."""

from pathlib import Path
from unittest.mock import patch

import h5py

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.released import commands, v0_1_0_third, v0_8_0, v0_9_0
from tests.released.trainings import FORMAT1, MOMENTUM, EpochCounter
from tests.released.v0_8_0 import BATCH, CLASSES, FILES, SAMPLES, SPLIT
from tests.released.v0_9_0 import CHECKPOINT, SUMMED, TRAIN_FILE, VAL_FILES
from tests.support.hdf5 import copy_file

FOLDER = FORMAT1.with_name("v0_10_0")

CONTIGUOUS = {**SPLIT, "chunk_rows": None}
#: The rows of each file. There are more files than shards of the shuffle buffer.
LONG_LIST = {f"events{number}.h5": SAMPLES // 40 for number in range(40)}
#: Options of `train_on_files`. All these runs pass through the shuffle buffer.
FITS = {
    "contiguous_sorted": {**CONTIGUOUS, "is_sorted": True},
    "contiguous_own_shards": {**CONTIGUOUS, "shuffle_buffer": 320, "shuffle_shards": 4, "drop_last": True},
    "long_list": {**CONTIGUOUS, "files": LONG_LIST},
    "chunks": SPLIT,
    "load_data": {**SPLIT, "data": v0_8_0.WholeFiles},
}
#: With two workers, each one's share of a split batch is a power of two, which keeps the weights exact.
RECORDS = {
    **v0_9_0.ASYNCHRONOUS,
    "split_long_list": {**CONTIGUOUS, "workers": 2, "files": LONG_LIST},
}
#: The number of workers, and options of `fit`. Without workers, one process trains.
GENERATORS = {
    "single_process": (0, {}),
    "allreduce": (3, {"mode": "allreduce"}),
    "split": (3, SPLIT),
}

#: With this rate, the scores rise and fall.
HIGH_RATE = 0.018
BEST = {"save_best": "val_loss", "restore_best_weights": True, "output": "stored/out", "trial_name": "run"}
#: Options of `fit_with_rules`. Each run is interrupted after its best epoch, when it has used up some patience.
RULES = {
    "early_stopping": {**BEST, "early_stopping": "val_loss,<,3"},
    "split": {**BEST, **SPLIT, "workers": 3, "early_stopping": "val_loss,<,3", "min_delta": 0.01},
    "accuracy": {**BEST, "metrics": ["acc"], "save_best": "val_acc,max", "early_stopping": "val_acc,>,5"},
    "plateau": {"schedule": "plateau", "schedule_params": {"by": 0.5, "patience": 2, "min_lr": 0.002}, "epochs": 9},
    "validation_freq": {**BEST, "early_stopping": "val_loss,<,2", "validation_freq": 2},
}

#: Options of `fit_with_rules`. The last epoch is odd, so it is validated only because it is the last.
FINISHED = {"extra_validation": {**BEST, "early_stopping": "val_loss,<,5", "validation_freq": 2, "epochs": 5}}
#: Too few to exhaust the patience, of which version 0.10.0 wrongly spent some on the extra validation.
EXTENDED_EPOCHS = 8

#: The number of workers, and options of `fit`.
KERAS_FITS = {"single_process": (0, {}), "split": (2, SPLIT)}

SEARCH_VAL_FILES = ["stored/events0.h5"]
#: The epoch in which a search is preempted, counted over all its trainings, and options of `v0_9_0.run_search`.
SEARCHES = {
    "folds": (11, {"val_files": None, "n_fold": 2, "trials": 3}),
    "asha": (6, {"pruner": "asha:grace=1,reduction=3", "trials": 6}),
    "tpe": (11, {"hyper_opt": "optuna", "trials": 6}),
}


class GeneratedBatches(nnlo.Data):
    def count_data(self):
        return sum(FILES[Path(name).name] for name in self.file_names)

    def generate_data(self):
        for name in self.file_names:
            with h5py.File(name) as file:
                features, labels = file["features"][:], file["labels"][:]
            for first in range(0, len(labels), self.batch_size):
                rows = slice(first, first + self.batch_size)
                yield features[rows], labels[rows]


def build_world(workers):
    return VirtualWorld(workers + 1) if workers else None


def train_on_files(files=FILES, **options):
    with patch.object(v0_8_0, "FILES", files):
        return v0_8_0.train(**options)


def fit(name, interrupt_at=0, **changes):
    """Start or resume a training with split batches in the folder `stored`."""
    return train_on_files(callbacks=[EpochCounter(interrupt_at)], **CHECKPOINT, **FITS[name], **changes)


def replay(name):
    return train_on_files(replay="stored/run.record", **v0_9_0.EXACT, **RECORDS[name])


def fit_generator(name, interrupt_at=0):
    """Start or resume a training on a subclass with `generate_data`, in the folder `stored`."""
    workers, options = GENERATORS[name]
    v0_8_0.write_files(chunk_rows=None, is_sorted=False)
    data = GeneratedBatches(BATCH)
    data.set_file_names(list(FILES))
    val_files = list(map(copy_file, VAL_FILES))
    model = v0_9_0.build_zero_layer(6, CLASSES)
    options = {**MOMENTUM, "lr": 0.1, "epochs": 3, "seed": 4, "metrics": [], **CHECKPOINT, **options}
    callbacks = [EpochCounter(interrupt_at)]
    history = nnlo.fit(
        model, data, val_files, comm=build_world(workers), callbacks=callbacks, device="cpu", verbose=False, **options
    )
    return {"weights": v0_1_0_third.list_weights(model), **v0_1_0_third.summarize(history)}


def summarize(history, validation_freq=1):
    """Leaves out the extra validation of a last epoch, which an extended run need not keep."""
    epochs = history["epochs"]
    curves = {key: [entry[key] for entry in epochs] for key in ("samples", "loss", "lr")}
    val_loss = [entry["val_loss"] for entry in epochs if entry["epoch"] % validation_freq == 0]
    return {**curves, "val_loss": val_loss, "restored_at": [entry["samples"] for entry in history["restored"]]}


def fit_with_rules(interrupt_at=0, workers=0, **options):
    """Start or resume a training with a summed loss in the folder `stored`."""
    v0_8_0.write_files(chunk_rows=None, is_sorted=False)
    model = v0_9_0.build_zero_layer(6, CLASSES)
    options = {**SUMMED, **CHECKPOINT, "loss": v0_9_0.summed_loss, "lr": HIGH_RATE, "epochs": 20, **options}
    callbacks = [EpochCounter(interrupt_at)]
    history = nnlo.fit(model, [TRAIN_FILE], VAL_FILES, comm=build_world(workers), callbacks=callbacks, **options)
    result = {"weights": v0_1_0_third.list_weights(model), **summarize(history, options.get("validation_freq", 1))}
    if "save_best" in options:
        (path,) = Path("stored/out").glob("*_best.safetensors")
        result |= {f"best {name}": values for name, values in commands.read_weights(path).items()}
        result["best_samples"] = history["best_weights"]["samples"]
    return result


def fit_by_rule(name, interrupt_at=0):
    return fit_with_rules(interrupt_at, **RULES[name])


def finish(name):
    return fit_with_rules(**FINISHED[name])


def extend(name):
    return fit_with_rules(**{**FINISHED[name], "epochs": EXTENDED_EPOCHS})


def summed_keras_loss(labels, output):
    return v0_9_0.summed_loss(output, labels.long())


def list_keras_weights(model):
    return [value for array in model.get_weights() for value in array.flatten().tolist()]


def fit_keras(name, interrupt_at=0):
    """Start or resume a training in the folder `stored`, with the three callbacks of Keras that keep a best score."""
    import keras

    keras.utils.clear_session()  # which restarts the numbers in the names of layers
    model = keras.Sequential([keras.Input((6,)), keras.layers.Dense(CLASSES, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(HIGH_RATE), summed_keras_loss)
    best_file = "stored/best.weights.h5"
    callbacks = [
        EpochCounter(interrupt_at),
        keras.callbacks.EarlyStopping(patience=4, restore_best_weights=True),
        keras.callbacks.ModelCheckpoint(best_file, save_best_only=True, save_weights_only=True),
        keras.callbacks.ReduceLROnPlateau(factor=0.99, patience=3),
    ]
    workers, options = KERAS_FITS[name]
    options = {"batch": 16, "val_batch": 256, "epochs": 12, "seed": 4, "device": "cpu", "verbose": False, **options}
    v0_8_0.write_files(chunk_rows=None, is_sorted=False)
    history = nnlo.fit(
        model, [TRAIN_FILE], VAL_FILES, comm=build_world(workers), callbacks=callbacks, **CHECKPOINT, **options
    )
    weights = list_keras_weights(model)
    model.load_weights(best_file)
    return {"weights": weights, "best weights": list_keras_weights(model), **summarize(history)}


def build_sampler():
    """Its random trials end before the preemption, so the later points depend on the stored scores."""
    import optuna

    return optuna.samplers.TPESampler(seed=1, n_startup_trials=2)


def search(name, interrupts=False):
    """Start or resume a search in the folder `stored`."""
    interrupt_at, options = SEARCHES[name]
    options = {"val_files": SEARCH_VAL_FILES, **options}
    if name == "tpe":
        options["optuna_sampler"] = build_sampler()
    return v0_9_0.run_search(interrupt_at=interrupt_at if interrupts else 0, **options)
