"""The calls behind the files in v0_14_0/, which version 0.14.0 wrote. They run in a copy of format1/inputs."""

import json
import signal
from collections import Counter
from pathlib import Path

import torch
from torch import nn

import nnlo
from tests.mpi.launch import launch
from tests.released import v0_13_0
from tests.released.trainings import ADAM, EPOCHS, EXACT, FORMAT1, MID_EPOCH, MOMENTUM, SAMPLES, TRAIN_FILES
from tests.released.v0_1_0_third import COMMON, read_data, summarize
from tests.released.v0_8_0 import SPLIT
from tests.released.v0_9_0 import CHECKPOINT
from tests.released.v0_13_0 import FirstModel, describe_model

FOLDER = FORMAT1.with_name("v0_14_0")

SCHEDULER = {
    "optimizer": lambda model: torch.optim.AdamW(model.parameters(), lr=0.02),
    "scheduler": lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98),
    "scheduler_interval": "step",
}
#: Without a mode, version 0.14.0 ran Downpour. A rate, a scheduler or 8 workers made its steps synchronous.
RECIPES = {"no_rate": {}, "rate": ADAM, "schedule": {"schedule": "cosine"}, "scheduler": SCHEDULER}
#: The validation's labels have the wrong sign, so an early epoch is the best. The preemption comes after it.
EARLY_STOPPING = {
    **ADAM,
    "early_stopping": "val_loss,<,3",
    "epochs": 10,
    "val_sign": -1,
    "preempt_at": 3 * SAMPLES + 56,
}
HELD_OUT = {**ADAM, "train_split": 0.75, "preempt_at": SAMPLES}
#: The number of ranks, and options of `fit`. Each run is stored twice: preempted within an epoch, and finished.
FITS = {
    **{
        f"{recipe}_{workers}": (workers + 1, {"batch": 4, **options})
        for workers in (2, 4, 8)
        for recipe, options in RECIPES.items()
    },
    "momentum_4": (5, {**MOMENTUM, "lr": 0.002}),
    "rate_with_slow_worker": (4, {**ADAM, "slow_rank": 1}),
    "split": (3, {**ADAM, **SPLIT}),
    "split_sync_batchnorm": (3, {**ADAM, **SPLIT, "sync_batchnorm": True}),
    "split_no_sync_batchnorm": (3, {**ADAM, **SPLIT, "sync_batchnorm": False}),
    "split_with_master": (4, {**ADAM, **SPLIT, "sync_batchnorm": True, "master_trains": False}),
    "early_stopping": (3, EARLY_STOPPING),
    "early_stopping_with_best": (1, {**EARLY_STOPPING, "restore_best_weights": True, "keep_best": "val_loss"}),
    "train_split": (3, HELD_OUT),
    "train_split_of_files": (3, {**HELD_OUT, **SPLIT, "reads_files": True}),
}

#: The number of ranks, and options of `fit`.
RECORDS = {
    "no_mode": (3, EXACT),
    "no_mode_8": (9, EXACT),
    "asynchronous": (5, v0_13_0.ASYNCHRONOUS),
    "teams": (5, {**v0_13_0.ASYNCHRONOUS, "n_processes": 2}),
}

HALVING = {
    "scheduler": lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 11, 0.5),
    "scheduler_interval": "step",
}
#: Records without a mode whose synchronous steps counted as one step for each update: further options of `fit`.
#: An epoch has 18 batches for 4 workers, so its last step is short. The rounds end within a step.
#: Each rate has few binary digits, and each step has 1, 2 or 4 updates, so that no CPU has to round the weights.
COUNTING_RECORDS = {
    "rounds": {"rounds": 24},
    "scheduler": HALVING,
    "warmup": {"warmup_steps": 32},
    "ema": {"ema": 0.5},
    "rounds_with_warmup": {"rounds": 24, "warmup_steps": 16},
    "sync_every": {**HALVING, "rounds": 14, "sync_every": 2},
    "servers": {**HALVING, "rounds": 24, "ema": 0.5, "n_servers": 2},
    "resumed": {**HALVING, "rounds": 42, "checkpoint": "checkpoints", "restore": "stored/first"},
}

#: The number of ranks, options of `init`, and the steps of the second epoch after which the first job exits with 85.
#: A pass has 6 steps. With 0, the job does not exit early, and is stored finished.
LOOPS = {
    "within_pass": (2, {}, 4),
    "after_last_step": (2, {}, 6),
    "within_pass_split": (3, {**SPLIT, "sync_batchnorm": True}, 4),
    "within_pass_with_master": (3, {"mode": "downpour", "synchronous": True}, 4),
    "finished": (2, {}, 0),
}

TRIALS = 4
#: The epochs that the first job of a search begins until it is preempted: within its third trial, or never.
SEARCHES = {"preempted": 2 * EPOCHS + 2, "finished": 0}
#: The flags of the first job of format1/inputs/experiment.yaml. The two runs that `--only` selects name no mode.
EXPERIMENTS = {"unfinished": ["--only", "asynchronous"], "finished": []}


#: The features of each batch that the job has trained on. Each virtual rank has its own copy of the model.
TRAINED = []


class Network(nn.Sequential):
    def __init__(self):
        super().__init__(*v0_13_0.build_network())

    def forward(self, features):
        if self.training:
            TRAINED.append(features.clone())
        return super().forward(features)


class Observer(FirstModel):
    probes = 0

    def on_train_begin(self, logs):
        self.probes = len(TRAINED)

    def count_trained(self):
        """How often this job has trained on each sample, as a text with one digit for each."""
        counts = Counter(tuple(row) for batch in TRAINED[self.probes :] for row in batch.tolist())
        (features, _), _ = read_data()
        return "".join(str(counts[tuple(row)]) for row in features.tolist())


def fit(name, is_preempted=False, **changes):
    """Start or resume a training in the folder `stored`.

    Returns the model that a resume has begun with, the result, and the samples that this job has trained on.
    """
    ranks, options = FITS[name]
    options = {**COMMON, **CHECKPOINT, **options, **changes}
    train_data, (features, labels) = read_data()
    if options.pop("reads_files", False):
        train_data = list(TRAIN_FILES)
    val_data = None if "train_split" in options else (features, options.pop("val_sign", 1) * labels)
    slow_rank = options.pop("slow_rank", None)
    world = v0_13_0.build_world(ranks, False, slow_rank) if ranks > 1 else None
    model = Network()
    TRAINED.clear()
    preempt_at = options.pop("preempt_at", MID_EPOCH)
    observer = Observer(preempt_at if is_preempted else 0)
    history = nnlo.fit(model, train_data, val_data, comm=world, callbacks=[observer], **options)
    result = {**describe_model(model), **summarize(history), "lr": [entry["lr"] for entry in history["epochs"]]}
    return {"opened": getattr(observer, "opened", None), "result": result, "trained": observer.count_trained()}


def extend(name):
    """Give a finished run a further epoch. An early stop is lifted."""
    if "early_stopping" in FITS[name][1]:
        return fit(name, epochs=6, early_stopping=None, restore_best_weights=False)
    return fit(name, epochs=EPOCHS + 1)


def train_exactly(name, **files):
    ranks, options = RECORDS[name]
    return v0_13_0.train(v0_13_0.ExactNetwork(), ranks, epochs=2, seed=7, **options, **files)


def train_counting(name, **changes):
    options = {**EXACT, "batch": 8, "seed": 7, **COUNTING_RECORDS[name], **changes}
    if "rounds" not in options:
        options["epochs"] = 2
    (features, labels), val_data = read_data()
    model = v0_13_0.ExactNetwork()
    world = v0_13_0.build_world(4 + options.get("n_servers", 1), False, 2)
    common = {key: value for key, value in COMMON.items() if key != "epochs"}
    history = nnlo.fit(model, (features[:144], labels[:144]), val_data, comm=world, **{**common, **options})
    return {**describe_model(model), **summarize(history), "lr": [entry["lr"] for entry in history["epochs"]]}


def launch_loop(name, is_first_job=False, **launch_options):
    """Start or resume v0_14_0_loop.py in the folder `stored`; returns how the job has ended."""
    ranks, options, exit_after = LOOPS[name]
    epochs = 2 if is_first_job and not exit_after else EPOCHS
    arguments = [json.dumps(options), str(epochs), str(exit_after if is_first_job else 0)]
    return launch(ranks, [Path(__file__).with_name("v0_14_0_loop.py"), *arguments], **launch_options)


def read_loop_result():
    """Version 0.14.0 has no validation of an epoch whose loop has exited after the last step."""
    result = json.loads(Path("result.json").read_text())
    history = result.pop("history")
    curves = {key: [entry[key] for entry in history["epochs"]] for key in ("samples", "updates", "loss")}
    curves["val_loss"] = [entry["val_loss"] for entry in history["epochs"] if "val_loss" in entry]
    return {**result, **curves, "restored_at": [entry["samples"] for entry in history["restored"]]}


def search(preempt_at=0, trials=TRIALS):
    """Start or resume a search without a mode in the folder `stored`. Returns its trials, and this job's epochs."""
    epochs_begun = 0

    class Preemption(nnlo.Callback):
        """Counts outside itself, since each trial resets the attributes of callbacks."""

        def on_epoch_begin(self, epoch, logs):
            nonlocal epochs_begun
            epochs_begun += 1
            if epochs_begun == preempt_at:
                signal.raise_signal(signal.SIGUSR1)

    space = {"width": (2, 6), "lr": (1e-3, 5e-2, "log")}
    options = {**COMMON, "batch": 16, "hyper_opt": "random", "checkpoint": "stored", "opt_restore": True}
    options |= {"comm": v0_13_0.build_world(3, False, None), "callbacks": [Preemption()]}
    result = nnlo.search(v0_13_0.build_searched_network, space, *read_data(), trials=trials, **options)
    keys = ("trial", "status", "value", "epochs", *space)
    return {"trials": [{key: trial[key] for key in keys} for trial in result.trials], "epochs_begun": epochs_begun}
