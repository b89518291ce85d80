"""The calls behind the files in v0_1_0_third/. They run in a copy of format1/inputs.

No fit or search names a mode or a seed: on resuming, both come from the files, whatever the defaults have become.
"""

import json
from pathlib import Path

import torch
from torch import nn

import nnlo
from nnlo.comm.costs import Costs
from nnlo.comm.virtual import VirtualWorld
from tests.mpi.launch import launch
from tests.released.trainings import ADAM, EPOCHS, FORMAT1, MOMENTUM, TRAIN_FILES, EpochCounter, learning_curves
from tests.released.v0_1_0_second import read_arrays

FOLDER = FORMAT1.with_name("v0_1_0_third")
COMMON = {"loss": "mse", "batch": 8, "epochs": EPOCHS, "metrics": [], "device": "cpu", "verbose": False}


class Settings:
    def __init__(self):
        self.gain = 1.0


class Network(nn.Module):
    """Has a number in each kind of place: its class, itself, a layer of torch, a plain object and a dict."""

    shift = 0.0

    def __init__(self, width=3):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, width), nn.Softplus(), nn.Linear(width, 1))
        self.temperature = 1.0
        self.settings = Settings()
        self.offsets = {"output": 0.0}

    def forward(self, features):
        output = self.layers(features / self.temperature + self.shift)
        return self.settings.gain * output + self.offsets["output"]


class SetAttributes(nnlo.Callback):
    """Acts only before the checkpoint, which therefore has to bring the values back."""

    def on_epoch_end(self, epoch, logs):
        if epoch == 0:
            model = self.manager.model
            model.shift = 0.25
            model.temperature = 2.0
            model.layers[1].beta = 0.5
            model.settings.gain = 1.5
            model.offsets["output"] = -1.0


#: The number of workers, and options of `fit`.
FITS = {
    "given_rate": (2, ADAM),
    "given_momentum": (4, {**MOMENTUM, "lr": 0.002}),
    "own_optimizer": (
        3,
        {
            "optimizer": lambda model: torch.optim.AdamW(model.parameters(), lr=0.02),
            "scheduler": lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98),
            "scheduler_interval": "step",
            "ema": 0.9,
        },
    ),
    "paced": (8, {"batch": 2}),
    "attributes": (2, {**ADAM, "callbacks": [SetAttributes()]}),
}
#: The number of workers, the space, and options of `search`.
SEARCHES = {
    "conditions": (
        0,
        {
            "width": (2, 6, 2),
            "optimizer": ["sgd", "adam"],
            "lr": (1e-3, 1e-2, "log"),
            "momentum": {"low": 0.25, "high": 0.75, "when": {"optimizer": "sgd"}},
            "betas": [[0.9, 0.999], [0.5, 0.9]],
        },
        {},
    ),
    "given_rate": (3, {"width": (2, 9)}, ADAM),
    "searched_rate": (2, {"lr": (1e-2, 1e-1, "log")}, {}),
}
#: The number of ranks, and options of `init`. Asynchronous updates of real ranks are repeatable with one worker only.
LOOPS = {
    "allreduce": (2, {}),
    "local": (2, {"mode": "local", "sync_every": 3}),
    "downpour": (2, {"mode": "downpour"}),
    "downpour_synchronous": (3, {"mode": "downpour", "synchronous": True}),
}


def build_world(workers):
    """The first worker is four times as slow as the others."""
    costs = Costs(compute=lambda rank, samples: 4.0 if rank == 1 else 1.0)
    return VirtualWorld(workers + 1, costs=costs) if workers else None


def read_data():
    return read_arrays(*TRAIN_FILES), read_arrays("val.h5")


def list_weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def summarize(history):
    return {**learning_curves(history), "restored_at": [entry["samples"] for entry in history["restored"]]}


def fit(name, interrupt_at=0):
    """Start or resume a training in the folder `stored`; returns what is repeatable of its result."""
    workers, options = FITS[name]
    options = {**COMMON, **options, "callbacks": [EpochCounter(interrupt_at), *options.get("callbacks", [])]}
    torch.manual_seed(5)
    model = Network()
    world = build_world(workers)
    history = nnlo.fit(model, *read_data(), comm=world, checkpoint="stored", restore="auto", keep=1, **options)
    return {"weights": list_weights(model), **summarize(history)}


def search(name):
    """Start or resume a search in the folder `stored`; returns its points, and what they have reached."""
    workers, space, options = SEARCHES[name]
    options = {**COMMON, **options, "hyper_opt": "random", "checkpoint": "stored", "opt_restore": True}
    torch.manual_seed(5)
    result = nnlo.search(Network, space, *read_data(), trials=4, comm=build_world(workers), **options)
    points = [{key: trial[key] for key in space} for trial in result.trials]
    return points, {"values": [trial["value"] for trial in result.trials], "weights": list_weights(result.best_model)}


def launch_loop(name, interrupt_at=0, forks=True, arguments=()):
    """Start or resume v0_1_0_third_loop.py in the folder `stored`; returns how the job has ended."""
    ranks, options = LOOPS[name]
    script = Path(__file__).with_name("v0_1_0_third_loop.py")
    return launch(ranks, [script, json.dumps(options), str(interrupt_at), *arguments], forks=forks)


def read_loop_result():
    result = json.loads(Path("result.json").read_text())
    return {"weights": result["weights"], **summarize(result["history"])}
