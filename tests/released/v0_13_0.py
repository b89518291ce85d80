"""The calls behind the files in v0_13_0/, which version 0.13.0 wrote. They run in a copy of format1/inputs."""

import json
import shutil
import signal
from pathlib import Path

import torch
from torch import nn

import nnlo
from nnlo.comm.costs import Costs, Host
from nnlo.comm.virtual import VirtualWorld
from tests.mpi.launch import launch
from tests.released import v0_9_0
from tests.released.trainings import ADAM, EXACT, FORMAT1, MOMENTUM, EpochCounter
from tests.released.v0_1_0_third import COMMON, list_weights, read_data, summarize
from tests.released.v0_9_0 import CHECKPOINT
from tests.released.v0_12_0 import DOWNPOUR, EASGD, PIPELINED, STOP_ROUNDS, SYNCHRONOUS

FOLDER = FORMAT1.with_name("v0_13_0")

#: The number of ranks, and options of `train`. With a rate and no mode, nnlo chooses synchronous steps itself.
FITS = {
    "synchronous": (4, SYNCHRONOUS),
    "synchronous_servers": (5, {**SYNCHRONOUS, "n_servers": 2}),
    "sign": (4, {"mode": "sign", "lr": 0.02, "vote_momentum": 0.5}),
    "vote": (4, {"mode": "vote", "lr": 0.02}),
    "one_worker": (2, DOWNPOUR),
    "chosen_synchronous": (4, {**ADAM, "slow_rank": None}),
    "chosen_with_slow_worker": (4, ADAM),
    "chosen_synchronous_servers": (5, {**ADAM, "n_servers": 2}),
    "asynchronous": (4, DOWNPOUR),
    "asynchronous_servers": (5, {**DOWNPOUR, "n_servers": 2}),
    "asynchronous_teams": (5, {**DOWNPOUR, "n_processes": 2}),
    "shared_memory": (4, {**DOWNPOUR, "one_host": True}),
    "pipelined": (4, {**MOMENTUM, "lr": 0.002, **PIPELINED}),
    "easgd": (4, {**EASGD, "sync_every": 2}),
    "gem": (4, {"mode": "gem", "gem_lr": 0.002}),
}
#: The runs in `FITS` whose running statistics stay. In the others, those of version 0.13.0 lag behind the weights.
KEEP_STATISTICS = ("one_worker",)
#: The runs in `FITS` that are also stopped within the second epoch, with the `rounds` that stop them.
STOPPED = {"synchronous": 11, "asynchronous": STOP_ROUNDS, "pipelined": STOP_ROUNDS, "easgd": 16}

ASYNCHRONOUS = {**EXACT, "mode": "downpour", "synchronous": False}
LOCAL_STEPS = {"sync_every": 2, "local_lr": 2.0**-5}
#: The number of ranks, and options of `fit`. Rates, momenta and the workers' shares are powers of two.
RECORDS = {
    "asynchronous": (5, ASYNCHRONOUS),
    "pipelined": (3, {**EXACT, **PIPELINED}),
    "sync_every": (3, {**ASYNCHRONOUS, **LOCAL_STEPS}),
    "stopped": (3, {**ASYNCHRONOUS, "epochs": None, "rounds": STOP_ROUNDS, "checkpoint": "checkpoints"}),
    "synchronous": (3, {**EXACT, "synchronous": True}),
    "chosen_synchronous": (3, EXACT),
    "easgd": (3, {**EASGD, "sync_every": 2, "elastic_force": 0.5, "elastic_lr": 2.0**-5, "elastic_momentum": 0.5}),
    "gem": (3, {"mode": "gem", "gem_lr": 2.0**-5, "gem_momentum": 0.5}),
    "sign": (3, {**EXACT, "mode": "sign"}),
    "vote": (3, {**EXACT, "mode": "vote"}),
}

#: The number of ranks, options of `init`, and the place where the first job leaves the second epoch.
#: A job that leaves after a whole pass exits with 85. One that leaves within a pass ends without an exit code.
LOOPS = {
    "after_pass": (2, {"mode": "allreduce"}, "pass"),
    "within_pass": (2, {"mode": "allreduce"}, "3"),
    "after_pass_with_master": (3, {"mode": "downpour", "synchronous": True}, "pass"),
    "within_pass_with_master": (3, {"mode": "downpour", "synchronous": True}, "3"),
}

#: What is searched, and the searcher.
SEARCHES = {
    f"{searcher}_{target}": (target, searcher) for target in ("function", "fit") for searcher in ("bayesian", "optuna")
}
TRIALS = 14
#: By then, both searchers choose their points by the scores.
PREEMPTED_TRIAL = 11


def build_network():
    """A bias before BatchNorm would have only rounding errors as its gradient, which Adam and signs would magnify."""
    torch.manual_seed(5)
    return nn.Sequential(nn.Linear(6, 3, bias=False), nn.BatchNorm1d(3), nn.Softplus(), nn.Linear(3, 1))


def describe_model(model):
    return {"weights": list_weights(model), "buffers": torch.cat([each.flatten() for each in model.buffers()]).tolist()}


class FirstModel(EpochCounter):
    """Notes the model that a resumed run begins with."""

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.opened = describe_model(self.manager.model)


def build_world(ranks, one_host, slow_rank):
    """With a slow worker, updates differ in their staleness."""
    hosts = [Host(tuple(range(ranks)), cores=ranks)] if one_host else None
    costs = Costs(compute=lambda rank, samples: samples * (2.0**-10, 3 * 2.0**-11)[rank == slow_rank])
    return VirtualWorld(ranks, hosts=hosts, costs=costs, direct=one_host)


def train(model, ranks, one_host=False, slow_rank=1, **options):
    world = build_world(ranks, one_host, slow_rank)
    history = nnlo.fit(model, *read_data(), comm=world, **{**COMMON, **options})
    return {**describe_model(model), **summarize(history)}


def fit(name, interrupt_at=0, **changes):
    """Start or resume a training in the folder `stored`. The result also has the model that a resume has begun with."""
    ranks, options = FITS[name]
    callback = FirstModel(interrupt_at)
    result = train(build_network(), ranks, callbacks=[callback], **CHECKPOINT, **options, **changes)
    if result["restored_at"]:
        result |= {f"opened {key}": values for key, values in callback.opened.items()}
    return result


class ExactNetwork(nn.Module):
    """A record ends with a hash of the weights and buffers, so all CPUs must round these alike.

    BatchNorm therefore sees the integer features, halves its statistics, and has no part in the gradient.
    """

    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(6, momentum=0.5, affine=False)
        self.linear = v0_9_0.build_zero_layer(6, 1)

    def forward(self, features):
        normalized = self.norm(features)
        return self.linear(features if self.training else normalized)


def train_exactly(name, **files):
    ranks, options = RECORDS[name]
    return train(ExactNetwork(), ranks, **{"loss": "mae", "epochs": 2, "seed": 7, **options, **files})


def replay(name):
    shutil.rmtree("checkpoints", ignore_errors=True)
    return train_exactly(name, replay="stored/run.record")


def launch_loop(name, leaves=False, **launch_options):
    """Start or resume v0_13_0_loop.py in the folder `stored`; returns how the job has ended."""
    ranks, options, place = LOOPS[name]
    script = Path(__file__).with_name("v0_13_0_loop.py")
    return launch(ranks, [script, json.dumps(options), place if leaves else "never"], **launch_options)


def read_loop_result():
    result = json.loads(Path("result.json").read_text())
    history = result.pop("history")
    return {**result, **summarize(history)}


def search(name, preempts=False):
    """Start or resume a search in the folder `stored`. Returns its trials, and how many of them this job has begun."""
    target, searcher = SEARCHES[name]
    begun = 0

    def begin_trial():
        nonlocal begun
        if preempts and begun == PREEMPTED_TRIAL:
            signal.raise_signal(signal.SIGUSR1)
        begun += 1

    def objective(trial):
        """Rejects some points itself, and the pruner stops others. The reports look better than the final value."""
        begin_trial()
        if trial.params["width"] > 5:
            raise nnlo.TrialPruned
        value = (100 * trial.params["lr"] - 2) ** 2 + trial.params["width"]
        for share in (0.25, 0.5, 0.75):
            trial.report(share * value)
        return value

    class TrialCounter(nnlo.Callback):
        def on_train_begin(self, logs):
            begin_trial()

    space = {"width": (2, 6), "lr": (1e-3, 5e-2, "log")}
    options = {"trials": TRIALS, "hyper_opt": searcher, "pruner": "median", "checkpoint": "stored", "opt_restore": True}
    if target == "function":
        result = nnlo.search(objective, space, verbose=False, **options)
    else:
        options |= {**COMMON, "batch": 64, "optimizer": "sgd", "callbacks": [TrialCounter()]}
        result = nnlo.search(build_searched_network, space, *read_data(), **options)
    keys = ("trial", "status", "value", "epochs", *space)
    return {"trials": [{key: trial[key] for key in keys} for trial in result.trials], "begun": begun}


def build_searched_network(width):
    return nn.Sequential(nn.Linear(6, width), nn.Tanh(), nn.Linear(width, 1))
