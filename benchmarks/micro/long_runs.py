"""How much longer ten times the work takes: epochs with a checkpoint each, trials of a search, runs of an experiment.

python benchmarks/micro/long_runs.py --epochs 200 --trials 100 --runs 20 --out growth.json

All of it trains a tiny model in this process, so that bookkeeping shows; start-up is not counted. The exit code is 1 if
a ratio of wall times is above the limit.

python benchmarks/micro/long_runs.py --endurance steps epochs curve-epochs fits loops

This runs long jobs on 2 real ranks instead: 100,000 steps; 10,000 epochs with a callback and a checkpoint each; 300
runs of `fit`; 300 runs of a custom loop. The exit code is 1 if the memory (with the history), the descriptors or the
time of an epoch or run are over 20 % higher in the last tenth than in the second.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import torch
from helpers import endurance, launch
from helpers.quick import parse_with_quick

from nnlo import Algo, H5Data, ModelPytorch, MPIManager
from nnlo.comm.base import Transport
from nnlo.comm.costs import Costs
from nnlo.comm.virtual import VirtualWorld
from nnlo.drivers.ExperimentDriver import experiment
from nnlo.optimize.files import SearchFiles
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.plan import SearchPlan, run_search
from nnlo.optimize.protocol import TrialAssignment, TrialOutcome
from nnlo.optimize.pruners import pruner_of
from nnlo.optimize.searchers import SEARCHERS
from nnlo.optimize.space_file import parse_space
from nnlo.optimize.training.block import DispatcherLink, TrialTrainer, WeightsSerializer
from nnlo.optimize.trial import Status
from nnlo.topology import Blocks
from nnlo.training.signals import SignalCatcher

FACTOR = 10
LIMIT = 13.0
ENDURANCE_LIMIT = 1.2
#: About how long a trial takes, for the virtual clock.
TRIAL_SECONDS = 0.03


def write_data() -> None:
    features = np.random.default_rng(0).normal(size=(40, 8)).astype("f4")
    for name in ("data", "val"):
        with h5py.File(f"{name}.h5", "w") as file:
            file["features"] = features
            file["labels"] = (features[:, 0] > 0).astype("i8")
        Path(f"{name}.list").write_text(f"{name}.h5\n")


def train(epochs: int, lr: float = 0.01, **options: Any) -> float:
    """Train for epochs of two batches; returns the last validation loss."""
    model = ModelPytorch(None, "mlp", inputs=8, classes=2)
    algo = Algo("sgd", mode="downpour", lr=lr)
    history = MPIManager(None, H5Data(20), algo, model, epochs, "data.list", "val.list", output=None, **options).train()
    assert history is not None
    return float(history["epochs"][-1]["val_loss"])


def run_epochs(epochs: int) -> None:
    train(epochs, checkpoint="checkpoints", checkpoint_interval=1)


class TinyTrainer(TrialTrainer):
    """Trains each trial for one epoch."""

    async def train(
        self, group: Transport, work: TrialAssignment, talk: DispatcherLink | None
    ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
        if talk is None:
            return None, None
        await talk.report_epoch(1, await group.compute(partial(train, 1, work.parameters["lr"]), 1))
        return TrialOutcome(Status.DONE), None


def run_trials(trials: int) -> None:
    """A random search on one block, with its record, table and plots."""
    folder = Path("search")
    searcher = SEARCHERS["random"](parse_space({"lr": {"low": 0.001, "high": 0.1}}), 0, trials)
    files = SearchFiles(folder, "search")
    plan = SearchPlan(searcher, pruner_of("none", 1, trials), FigureOfMerit.of(), folder=folder, files=files)
    world = VirtualWorld(3, costs=Costs(compute=TRIAL_SECONDS))
    world.run(
        lambda transport: run_search(transport, Blocks.of(3, 2), plan.create_search, TinyTrainer(), SignalCatcher())
    )


def run_experiment(runs: int) -> None:
    """An experiment with its results, table and plots."""
    common = {"workers": 1, "model": "mlp", "model_params": {"inputs": 8, "classes": 2}, "epochs": 2, "batch": 20}
    data = {"train_data": "data.list", "val_data": "val.list", "show": ["val_loss"]}
    sweep = {"name": "run", "seed": list(range(runs))}
    Path("runs.yaml").write_text(json.dumps({"experiment": common | data, "runs": [sweep]}))
    with contextlib.redirect_stdout(io.StringIO()):
        experiment(["runs.yaml", "--virtual", "--processes", "1"])


def measure(work: Callable[[int], None], size: int) -> dict[str, float]:
    """The seconds that `work` takes in an empty folder, on the wall clock and of processor time."""
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        write_data()
        wall = time.perf_counter()
        cpu = time.process_time()
        work(size)
        return {"size": size, "wall": time.perf_counter() - wall, "cpu": time.process_time() - cpu}


def check_endurance(names: list[str], is_quick: bool, out: Path | None) -> int:
    """Run each of these jobs on 2 ranks, and print how it has grown; returns the exit code."""
    print("| job | median | second tenth | last tenth | ratio |\n" + "| --- " * 5 + "|")
    command = ["mpirun", "-np", "2", launch.PYTHON, str(Path(__file__).resolve()), "--rank"]
    figures = {}
    worst = 0.0
    for name in names:
        _, full_length, quick_length = endurance.JOBS[name]
        length = quick_length if is_quick else full_length
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            figures[name] = launch.figures([*command, name, str(length)], seconds=3600)
        for quantity, (early, late) in figures[name].items():
            worst = max(worst, late / early)
            print(f"| {length:,} {name} | {quantity} | {early:.1f} | {late:.1f} | {late / early:.2f} |", flush=True)
    if out:
        out.write_text(json.dumps(figures, indent=1) + "\n")
    return int(not is_quick and worst > ENDURANCE_LIMIT)


def main() -> int:
    works = {"epochs": (run_epochs, 200), "trials": (run_trials, 100), "runs": (run_experiment, 20)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, (_, size) in works.items():
        parser.add_argument(f"--{name}", type=int, default=size, help=f"the smaller number of {name}; 0 for none")
    parser.add_argument("--out", type=Path, help="write the results to this JSON file")
    parser.add_argument("--endurance", nargs="+", choices=list(endurance.JOBS), help="run these long jobs instead")
    parser.add_argument("--rank", nargs=2, help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, epochs=2, trials=1, runs=1)
    torch.set_num_threads(1)
    if arguments.rank:
        if medians := endurance.measure_job(arguments.rank[0], int(arguments.rank[1])):
            print(json.dumps(medians))
        return 0
    if arguments.endurance:
        return check_endurance(arguments.endurance, arguments.quick, arguments.out)
    print("| work | sizes | wall, s | ratio | processor, s | ratio |\n" + "| --- " * 6 + "|")
    figures = {}
    for name, (work, _) in works.items():
        if not (size := getattr(arguments, name)):
            continue
        measure(work, min(size, 10))  # imports and caches
        few = measure(work, size)
        many = measure(work, FACTOR * size)
        figures[name] = (few, many)
        cells = [f"{few[kind]:.2f}, {many[kind]:.2f} | {many[kind] / few[kind]:.1f}" for kind in ("wall", "cpu")]
        print(f"| {name} | {size}, {FACTOR * size} | {' | '.join(cells)} |", flush=True)
    if arguments.out:
        arguments.out.write_text(json.dumps(figures, indent=1) + "\n")
    return int(not arguments.quick and any(many["wall"] > LIMIT * few["wall"] for few, many in figures.values()))


if __name__ == "__main__":
    raise SystemExit(main())
