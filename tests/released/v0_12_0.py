"""The calls behind the files in v0_12_0/, which version 0.12.0 wrote. They run in a copy of format1/inputs."""

import json
import shutil
from pathlib import Path

import torch
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.released import commands, v0_8_0, v0_9_0, v0_10_0
from tests.released.trainings import ADAM, FORMAT1, MOMENTUM, SAMPLES, EpochCounter
from tests.released.v0_1_0_third import COMMON, list_weights, read_data, summarize
from tests.released.v0_8_0 import SPLIT
from tests.released.v0_9_0 import CHECKPOINT

FOLDER = FORMAT1.with_name("v0_12_0")

SYNCHRONOUS = {**ADAM, "synchronous": True}
#: The number of ranks, and options of `fit`. A resume of these runs reaches the result of the unbroken run.
LAYOUTS = {
    "servers": (4, {**SYNCHRONOUS, "n_servers": 2}),
    "teams": (5, {**SYNCHRONOUS, "n_processes": 2}),
    "servers_and_teams": (6, {**SYNCHRONOUS, "n_servers": 2, "n_processes": 2}),
}
EASGD = {"mode": "easgd"}
DOWNPOUR = {**MOMENTUM, "lr": 0.002, "mode": "downpour", "synchronous": False}
#: The number of ranks, and options of `fit`. A resume changes the order of these runs' updates.
ASYNCHRONOUS = {
    "servers": (5, {**DOWNPOUR, "n_servers": 2}),
    "teams": (5, {**DOWNPOUR, "n_processes": 2}),
    "easgd": (4, EASGD),
}
#: The number of ranks, and options of `fit`. These runs are not preempted, but end by `rounds`.
STOPPED = {"easgd": (4, EASGD)}
#: Within the second epoch.
STOP_ROUNDS = 31

PIPELINED = {"mode": "downpour", "synchronous": False, "pipeline": True}
#: Options of `fit`.
RECORDS = {"pipelined": PIPELINED, "stopped": {**PIPELINED, "rounds": 7, "checkpoint": "checkpoints"}}

#: Each of three workers has 8 batches, so a round spans two epochs, or five.
CYCLED = {"mode": "local", "cycle_data": True, "worker_optimizer_params": {"lr": 0.002}}
LONG_ROUNDS = {
    "two_passes": {**CYCLED, "sync_every": 16, "epochs": 8},
    "five_passes": {**CYCLED, "sync_every": 40, "epochs": 20},
}

#: The number of ranks, and options of `fit`.
PRUNED_FITS = {"single_process": (1, ADAM), "split": (3, {**ADAM, **SPLIT})}
PRUNING_EPOCH = 2
LOOP_EPOCHS = 5
#: The number of epochs that each stored loop has trained.
PRUNED_LOOPS = {"before_pruning": PRUNING_EPOCH, "after_pruning": PRUNING_EPOCH + 1}

#: Options of `fit`. Without a trial name, each job names its files by a time stamp.
BEST_FITS = {"named": {"trial_name": "run"}, "unnamed": {}}
BEST_FOLDER = Path("stored/out")

#: The number of ranks, and options of `fit`. Without an optimizer among them, the model's own trains.
KERAS_FITS = {
    "single_process": (1, {}),
    "split": (3, {**SPLIT, "sync_batchnorm": False}),
    "torch_optimizer": (1, {"optimizer": lambda model: torch.optim.Adam(model.parameters(), 0.05)}),
}

EXPERIMENT = {
    "workers": 2,
    "model": "linear.py",
    "train_data": "train.list",
    "val_data": "val.list",
    "loss": "mse",
    "batch": 16,
    "epochs": 2,
}
KEPT_RUN = {"name": "kept", "mode": "allreduce", "optimizer": "sgd", "lr": 0.02, "seed": [1, 2]}
#: The runs of the second stored folder. In the first, the rate of "edited" was 0.01.
EDITED_RUNS = [KEPT_RUN, {"name": "edited", "mode": "dsgd", "lr": 0.02}]


def build_network():
    torch.manual_seed(5)
    return nn.Sequential(nn.Linear(6, 3), nn.Softplus(), nn.Linear(3, 1))


def train(model, ranks, callback, data=None, **options):
    """Start or resume a training in the folder `stored`; returns its history."""
    world = VirtualWorld(ranks) if ranks > 1 else None
    options = {**COMMON, **CHECKPOINT, **options}
    return nnlo.fit(model, *(data or read_data()), comm=world, callbacks=[callback], **options)


def train_network(ranks, options, callback):
    model = build_network()
    history = train(model, ranks, callback, **options)
    return {"weights": list_weights(model), **summarize(history)}


def fit_layout(name, interrupt_at=0):
    return train_network(*LAYOUTS[name], EpochCounter(interrupt_at))


def fit_asynchronously(name, interrupt_at=0):
    return train_network(*ASYNCHRONOUS[name], EpochCounter(interrupt_at))


class SummingLayer(nn.Module):
    """Its buffer adds up the features, which no CPU has to round."""

    def __init__(self, features, classes):
        super().__init__()
        self.linear = v0_9_0.build_zero_layer(features, classes)
        self.register_buffer("total", torch.zeros(features))

    def forward(self, x):
        if self.training:
            self.total += x.sum(0)
        return self.linear(x)


def train_with_buffer(name, **options):
    return v0_8_0.train(**{**v0_9_0.EXACT, "layer": SummingLayer}, **RECORDS[name], **options)


def replay(name):
    shutil.rmtree("checkpoints", ignore_errors=True)
    return train_with_buffer(name, replay="stored/run.record")


def fit_until_stop(name):
    ranks, options = STOPPED[name]
    return train_network(ranks, {**options, "epochs": None, "rounds": STOP_ROUNDS}, EpochCounter())


def fit_after_stop(name):
    return train_network(*STOPPED[name], EpochCounter())


def fit_long_rounds(name, interrupt_at=0):
    """Leaves out the entries of the epochs, since version 0.12.0 booked each round under too early an epoch."""
    model = build_network()
    history = train(model, 4, EpochCounter(interrupt_at), **LONG_ROUNDS[name])
    val_losses = {entry["samples"]: entry["val_loss"] for entry in history["validations"]}
    return {
        "weights": list_weights(model),
        "samples": list(val_losses),
        "val_loss": list(val_losses.values()),
        "restored_at": summarize(history)["restored_at"],
    }


def describe_pruned(model):
    return {"weights": list_weights(model), "mask": model[0].weight_mask.flatten().tolist()}


def fit_pruned(name, interrupt_at=0):
    model = build_network()
    prune.l1_unstructured(model[0], "weight", 0.5)
    ranks, options = PRUNED_FITS[name]
    history = train(model, ranks, EpochCounter(interrupt_at), **options)
    return {**describe_pruned(model), **summarize(history)}


def loop_with_pruning(epochs=LOOP_EPOCHS):
    """Start or resume a custom loop in the folder `stored`, which prunes as the manual shows."""
    features, labels = map(torch.as_tensor, read_data()[0])
    loader = DataLoader(TensorDataset(features, labels), 16)
    model = build_network()
    prune.identity(model[0], "weight")
    with nnlo.init(verbose=False, device="cpu", **CHECKPOINT) as run:
        model, optimizer, loader = run.prepare(model, torch.optim.Adam(model.parameters(), 0.05), loader)
        trained_epochs = []
        for epoch in run.epochs(epochs):
            trained_epochs.append(epoch)
            if epoch == PRUNING_EPOCH:
                model(features[:1])  # without a forward pass, version 0.12.0 pruned by the initial weights
                prune.l1_unstructured(model[0], "weight", 0.5)
            for inputs, targets in loader:
                optimizer.zero_grad()
                run.backward(nn.functional.mse_loss(model(inputs), targets))
                optimizer.step()
    return {**describe_pruned(model), "restored_at": trained_epochs[:1]}


def fit_with_best(name, interrupt_at=0):
    """The validation's labels have the wrong sign, so the first epoch is the best."""
    train_data, (features, labels) = read_data()
    model = build_network()
    options = {**ADAM, **SPLIT, "save_best": "val_loss", "output": str(BEST_FOLDER), **BEST_FITS[name]}
    history = train(model, 3, EpochCounter(interrupt_at), (train_data, (features, -labels)), **options)
    return {"weights": list_weights(model), **summarize(history)}


def read_best_weights():
    """The weights in each of the run's best files."""
    return [commands.read_weights(path) for path in sorted(BEST_FOLDER.glob("*_best.safetensors"))]


def fit_keras(name, interrupt_at=0):
    """Start or resume a training of a Keras model with a frozen layer and BatchNorm in the folder `stored`."""
    import keras

    keras.utils.clear_session()  # which restarts the numbers in the names of layers
    keras.utils.set_random_seed(5)
    layers = [
        keras.layers.Dense(4, use_bias=False),
        keras.layers.BatchNormalization(),
        keras.layers.Dense(3, activation="softplus", trainable=False),
        keras.layers.Dense(1),
    ]
    model = keras.Sequential([keras.Input((6,)), *layers])
    ranks, options = KERAS_FITS[name]
    if "optimizer" not in options:
        model.compile(keras.optimizers.Adam(0.05))
    history = train(model, ranks, EpochCounter(interrupt_at), batch=SAMPLES // 6, **options)
    return {"weights": v0_10_0.list_keras_weights(model), **summarize(history)}


def write_experiment():
    Path("experiment.yaml").write_text(json.dumps({"experiment": EXPERIMENT, "runs": EDITED_RUNS}))
