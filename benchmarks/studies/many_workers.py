"""The accuracy of each mode with its defaults, and its time to a target, by the workers, on the virtual clock.

    python benchmarks/studies/many_workers.py --source FOLDER_WITH_MNIST --out many_workers.jsonl --docs docs

Each training adds a line to --out, and those that are there already are skipped, so the command can be stopped and
started again. A seed takes about six minutes on one core. --docs renews the tables of two pages.

The constants of --scale auto were chosen mainly on "pooled": a perceptron on MNIST, pooled to 14 x 14 pixels. The
other problems check them: the convolutional network on MNIST, and a perceptron that imitates a random network.
"""

from __future__ import annotations

import argparse
import json
import shlex
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from helpers.quick import parse_with_quick
from helpers.scaling_report import table
from helpers.virtual_training import COSTS, VALIDATED_TOGETHER, in_memory

from nnlo import Callback
from nnlo.cli.training import command
from nnlo.comm.virtual import VirtualWorld
from nnlo.data import as_data
from nnlo.data.lists import read_list
from nnlo.data.prepare import prepare
from nnlo.model import load_model
from nnlo.resolve.training import ResolvedConfig, build_manager

EPOCHS = 5
#: The problem and the number of workers of each column.
COLUMNS = (("pooled", 2), ("pooled", 8), ("pooled", 32), ("pooled", 64), ("teacher", 32), ("mnist", 32))
_FEW = (("pooled", 2),)
_MANY = (("pooled", 32),)
#: The flags of each row, and its columns.
ROWS = {
    "--mode downpour": COLUMNS[:-1],
    "--mode allreduce": COLUMNS,
    "--mode local --sync-every 4": COLUMNS,
    "--mode easgd": COLUMNS,
    "--mode gem": COLUMNS,
    "--mode dana": COLUMNS[:3],
    "--mode local": _MANY,
    "--mode easgd --sync-every 4": _MANY,
    "--mode downpour --scale off": _MANY,
    "--mode sign": _FEW,
    "--mode vote": _FEW,
    "--mode dsgd": _FEW,
    "--mode dsgt": _FEW,
    "--mode dinno": _FEW,
    "--mode prox-pda": _FEW,
    "--mode next": _FEW,
    "--mode choco --compress sign --choco-gamma 0.4": _FEW,
}
QUICK_COLUMNS = (("digits", 2), ("digits", 3))
QUICK_ROWS = {"--mode downpour": QUICK_COLUMNS, "--mode easgd": QUICK_COLUMNS}
MARK = "<!-- many_workers.py -->"
Row = dict[str, Any]
Samples = tuple[np.ndarray, np.ndarray]


@dataclass(frozen=True)
class Problem:
    """A title, the flags that name the model, and the validation accuracy to reach."""

    title: str
    flags: str
    target: float


PROBLEMS = {
    "pooled": Problem("MLP", "--model mlp --model-params inputs=196,hidden=96,layers=2 --validate-every 100", 0.93),
    "mnist": Problem("CNN", "--model mnist --validate-every 300", 0.975),
    "digits": Problem("digits", "--model mlp --model-params hidden=32,layers=1", 0.5),  # for --quick
    "teacher": Problem(
        "teacher", "--model mlp --model-params inputs=32,hidden=128,layers=2 --validate-every 100", 0.75
    ),
}


@cache
def samples_of(problem: str, source: Path | None) -> tuple[Samples, Samples]:
    """The training samples and the validation samples of a problem: 60,000 and 10,000, except for the digits."""
    if problem in ("mnist", "digits"):
        lists = prepare(problem, source=source if problem == "mnist" else None)
        return tuple(in_memory(tuple(read_list(part, "--source"))) for part in (lists.train_list, lists.test_list))
    if problem == "pooled":
        return tuple((x.reshape(-1, 14, 2, 14, 2).mean((2, 4)), y) for x, y in samples_of("mnist", source))
    rng = np.random.default_rng(0)
    x = rng.normal(size=(70_000, 32)).astype(np.float32)
    y = (np.tanh(x @ rng.normal(size=(32, 16)) / 4) @ rng.normal(size=(16, 10))).argmax(1)
    return (x[:60_000], y[:60_000]), (x[60_000:], y[60_000:])


class Arrival(Callback):
    """Finds the time at which the validation accuracy reaches `target`, by interpolating between two validations."""

    changes_training = False

    def __init__(self, target: float, stops: bool) -> None:
        self.target = target
        self.stops = stops
        self.seconds: float | None = None
        self._last = (0.0, 0.0)

    def on_test_end(self, logs: dict[str, Any]) -> None:
        before, reached = self._last
        self._last = (logs["seconds"], logs["val_acc"])
        if self.seconds is None and logs["val_acc"] >= self.target:
            self.seconds = before + (logs["seconds"] - before) * (self.target - reached) / (logs["val_acc"] - reached)
            if self.stops:
                self.manager.stop("the target is reached", at_once=True)


def train(problem: str, flags: str, workers: int, source: Path | None, arrival: Arrival) -> dict[str, Any]:
    """Train once, with validations that cost no virtual time; returns the history."""
    line = command()
    options = line.parse(shlex.split(f"{PROBLEMS[problem].flags} --epochs {EPOCHS} {flags}"))
    train_set, val_set = samples_of(problem, source)
    model = load_model(options["model"])
    resolved = ResolvedConfig(model, None, None, {}, (), train_set, as_data(val_set, VALIDATED_TOGETHER))
    resolved = resolved.with_options(line, options)
    world = VirtualWorld(1 + workers, costs=COSTS)
    return build_manager(line, options, world, resolved, output=None, verbose=False, callbacks=[arrival]).train()


def measure(problem: str, flags: str, workers: int, seed: int, source: Path | None) -> Row:
    began = time.process_time()
    arrival = Arrival(PROBLEMS[problem].target, stops=False)
    history = train(problem, f"{flags} --seed {seed}", workers, source, arrival)
    return {
        **{"problem": problem, "flags": flags, "workers": workers, "seed": seed, "scale": history.get("scale")},
        "seconds": arrival.seconds,
        "accuracy": history["epochs"][-1]["val_acc"],
        "cpu_seconds": round(time.process_time() - began, 1),
    }


def read(path: Path) -> list[Row]:
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def select(rows: Sequence[Row], problem: str, flags: str, workers: int) -> list[Row]:
    return [row for row in rows if (row["problem"], row["flags"], row["workers"]) == (problem, flags, workers)]


def median_accuracy(runs: Sequence[Row]) -> str:
    return f"{statistics.median(run['accuracy'] for run in runs):.3f}"


def median_seconds(runs: Sequence[Row]) -> str:
    """The median time to the target; "never" if half of the runs, or more, have not reached it."""
    seconds = statistics.median(np.inf if run["seconds"] is None else run["seconds"] for run in runs)
    return "never" if np.isinf(seconds) else f"{seconds:.2f}"


def tabulate(
    rows: Sequence[Row],
    settings: Sequence[str],
    columns: Sequence[tuple[str, int]],
    cell: Callable[[Sequence[Row]], str],
) -> str:
    """A table with a line for each of these flags, and a `cell` for each of the `columns` that has runs."""
    lines = []
    for flags in settings:
        runs = [select(rows, problem, flags, workers) for problem, workers in columns]
        lines.append([f"`{flags}`", *(cell(each) if each else "" for each in runs)])
    return table(["flags", *(f"{PROBLEMS[problem].title}, {workers}" for problem, workers in columns)], lines)


def renew(page: Path, text: str) -> None:
    """Replace what the page has between two `MARK`s."""
    before, _, after = page.read_text().split(MARK)
    page.write_text(f"{before}{MARK}\n\n{text}\n\n{MARK}{after}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--source", type=Path, help="folder of MNIST's IDX files")
    parser.add_argument("--out", type=Path, help="file with a result on each line")
    parser.add_argument("--seeds", type=int, default=1, help="trainings for each cell; the tables have their medians")
    parser.add_argument("--docs", type=Path, help="folder of the pages whose tables to renew")
    arguments = parse_with_quick(parser)
    if arguments.quick and arguments.docs:
        parser.error("--docs needs the whole tables: drop --quick")
    settings, columns = (QUICK_ROWS, QUICK_COLUMNS) if arguments.quick else (ROWS, COLUMNS)
    rows = read(arguments.out) if arguments.out else []
    done = {(row["problem"], row["flags"], row["workers"], row["seed"]) for row in rows}
    cells = [(problem, flags, workers) for flags, own in settings.items() for problem, workers in own]
    for training in [(*cell, seed) for seed in range(arguments.seeds) for cell in cells]:
        if training in done:
            continue
        rows.append(measure(*training, arguments.source))
        line = json.dumps(rows[-1])
        print(line, flush=True)
        if arguments.out:
            with arguments.out.open("a") as file:
                print(line, file=file)
    accuracies = tabulate(rows, list(settings), columns, median_accuracy)
    times = tabulate(rows, [flags for flags, own in settings.items() if len(own) > 1], columns, median_seconds)
    print(f"{accuracies}\n\n{times}")
    if arguments.docs:
        renew(arguments.docs / "reference" / "modes.md", accuracies)
        renew(arguments.docs / "benchmarks.md", times)


if __name__ == "__main__":
    main()
