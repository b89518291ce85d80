"""The calls behind the files in v0_2_0/, which version 0.2.0 wrote. They run in a copy of format1/inputs."""

import json
import signal
from pathlib import Path

import torch

import nnlo
from tests.mpi.launch import launch
from tests.released import v0_1_0_third
from tests.released.trainings import ADAM, FORMAT1, EpochCounter

FOLDER = FORMAT1.with_name("v0_2_0")
#: Options of `fit` with which three workers exchange their updates in slices.
FITS = {
    "sign": {"mode": "allreduce", "compress": "sign", **ADAM},
    "qsgd": {"mode": "allreduce", "compress": "qsgd", **ADAM},
    "local_sign": {"mode": "local", "sync_every": 2, "compress": "sign"},
}
#: Options of `search`.
SEARCHES = {"function": {"hyper_opt": "random", "pruner": "asha", "epochs": 3}}
#: The number of ranks, the kind of loop in v0_2_0_loop.py, and options of `init`.
#: In shared memory, so short a run could end before its server notices the signal.
LOOPS = {
    "steps": (2, "steps", {}),
    "steps_local": (2, "steps", {"mode": "local", "sync_every": 3}),
    "steps_downpour": (2, "steps", {"mode": "downpour", "transport": "mpi"}),
    "steps_sliced": (3, "steps", {"compress": "sign"}),
    "shuffle": (2, "shuffle", {}),
    "shuffle_alone": (1, "shuffle", {}),
    "shuffle_downpour": (2, "shuffle", {"mode": "downpour", "transport": "mpi"}),
    "weighted": (2, "weighted", {}),
}


def fit(name, interrupt_at=0):
    """Start or resume a training in the folder `stored`; returns what is repeatable of its result."""
    options = {**v0_1_0_third.COMMON, **FITS[name], "checkpoint": "stored", "restore": "auto", "keep": 1}
    torch.manual_seed(5)
    model = v0_1_0_third.Network(width=32)
    world = v0_1_0_third.build_world(3)
    history = nnlo.fit(model, *v0_1_0_third.read_data(), comm=world, callbacks=[EpochCounter(interrupt_at)], **options)
    return {"weights": v0_1_0_third.list_weights(model), **v0_1_0_third.summarize(history)}


def search(name, interrupt_at=None):
    """Start or resume the search of a function in the folder `stored`; returns its trials, and which it has called."""
    called = []

    def objective(trial):
        called.append(trial.number)
        (trial.folder / "number.txt").write_text(str(trial.number))
        if trial.number == 1:
            raise ValueError("this trial fails")
        for epoch in range(3):
            if (trial.number, epoch) == (interrupt_at, 0):
                signal.raise_signal(signal.SIGUSR1)
            trial.report({"score": trial.params["width"] * (epoch + 1), "drawn": torch.randint(1000, ()).item()})

    torch.manual_seed(5)
    options = {"figure_of_merit": "score", "direction": "maximize", "verbose": False, **SEARCHES[name]}
    space = {"width": (1, 99), "kind": ["a", "b"]}
    result = nnlo.search(objective, space, trials=8, checkpoint="stored", opt_restore=True, **options)
    keys = [*space, "status", "value", "epochs", "drawn"]
    return {
        "trials": [{key: trial.get(key) for key in keys} for trial in result.trials],
        "best": (result.best_folder / "number.txt").read_text(),
        "called": called,
    }


def launch_loop(name, interrupt_at=0, forks=True):
    """Start or resume v0_2_0_loop.py in the folder `stored`; returns how the job has ended."""
    ranks, kind, options = LOOPS[name]
    script = Path(__file__).with_name("v0_2_0_loop.py")
    return launch(ranks, [script, kind, json.dumps(options), str(interrupt_at)], forks=forks)


def read_loop_result():
    result = json.loads(Path("result.json").read_text())
    return {"weights": result["weights"], "restored_at": [one["samples"] for one in result["history"]["restored"]]}
