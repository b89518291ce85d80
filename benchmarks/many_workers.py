"""The time to an accuracy against the number of workers, with the default command of each mode, on the virtual clock.

    python benchmarks/many_workers.py --source ../shared/data/mnist --out many_workers.jsonl
    python benchmarks/many_workers.py --out many_workers.jsonl --report --page docs/scaling.md

Each training adds a line to --out, and those that are there already are skipped, so the command can be stopped and
started again. One on MNIST takes a minute or two, and all of them over two hours.

The second problem, on which no rule was tuned, is to imitate a random network with a perceptron (the model "mlp").
"""

from __future__ import annotations

import argparse
import json
import shlex
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.ticker import LogLocator
from scaling_report import table
from trainings import COSTS, VALIDATED_TOGETHER, in_memory

from nnlo import Callback
from nnlo.cli.training import command
from nnlo.comm.virtual import VirtualWorld
from nnlo.data import as_data
from nnlo.data.lists import read_list
from nnlo.data.prepare import prepare
from nnlo.model import load_model
from nnlo.resolve.training import ResolvedConfig, build_manager
from nnlo.training.plots.curves import add_heading
from nnlo.training.plots.style import COLORS, open_figure

EPOCHS = 5
SEEDS = (0, 1, 2)
MODES = ("downpour", "allreduce", "gem", "local", "easgd")
#: Other ways to run the default mode, for comparison.
VARIANTS = ("downpour --no-synchronous", "downpour --scale off")
#: With these numbers of workers the final accuracy is reported too; other runs stop at the target.
COMPARED = (2, 32)
WORKERS = (2, 4, 8, 16, 32, 64)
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
    "mnist": Problem("MNIST", "--model mnist --validate-every 300", 0.975),
    "teacher": Problem(
        "A random teacher", "--model mlp --model-params inputs=32,hidden=128,layers=2 --validate-every 100", 0.75
    ),
}


@cache
def samples_of(problem: str, source: Path | None) -> tuple[Samples, Samples]:
    """The 60,000 training samples and the 10,000 validation samples of a problem."""
    if problem == "mnist":
        lists = prepare("mnist", source=source)
        return tuple(in_memory(tuple(read_list(part, "--source"))) for part in (lists.train_list, lists.test_list))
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


def measure(problem: str, mode: str, workers: int, seed: int, source: Path | None) -> Row:
    """Train once, with validations that cost no virtual time."""
    began = time.process_time()
    line = command()
    flags = f"{PROBLEMS[problem].flags} --mode {mode} --epochs {EPOCHS} --seed {seed}"
    options = line.parse(shlex.split(flags))
    train, val = samples_of(problem, source)
    model = load_model(options["model"])
    resolved = ResolvedConfig(model, None, None, {}, (), train, as_data(val, VALIDATED_TOGETHER))
    resolved = resolved.with_options(line, options)
    arrival = Arrival(PROBLEMS[problem].target, stops=workers not in COMPARED)
    world = VirtualWorld(1 + workers, costs=COSTS)
    history = build_manager(line, options, world, resolved, output=None, verbose=False, callbacks=[arrival]).train()
    return {
        **{"problem": problem, "mode": mode, "workers": workers, "seed": seed, "scale": history.get("scale")},
        "seconds": arrival.seconds,
        "accuracies": [validation["val_acc"] for validation in history["validations"]],
        "cpu_seconds": round(time.process_time() - began, 1),
    }


def trainings() -> list[tuple[str, str, int, int]]:
    """Problem, mode, workers and seed of all trainings: seed by seed, and first with the `COMPARED` workers."""
    settings = [*product(MODES, WORKERS), *product(VARIANTS, COMPARED[-1:])]
    settings.sort(key=lambda setting: setting[1] not in COMPARED)
    return [(problem, *setting, seed) for seed, setting, problem in product(SEEDS, settings, PROBLEMS)]


def read(path: Path) -> list[Row]:
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def select(rows: Sequence[Row], problem: str, mode: str, workers: int) -> list[Row]:
    return [row for row in rows if (row["problem"], row["mode"], row["workers"]) == (problem, mode, workers)]


def median_seconds(runs: Sequence[Row]) -> float:
    """The median time to the target; infinite if half of the runs, or more, have not reached it."""
    return statistics.median(np.inf if run["seconds"] is None else run["seconds"] for run in runs)


def final_accuracy(runs: Sequence[Row]) -> str:
    """The median accuracy of the last validations."""
    return f"{statistics.median(run['accuracies'][-1] for run in runs):.3f}" if runs else ""


def cell(runs: Sequence[Row]) -> str:
    """The median seconds to the target, or in brackets the accuracy that is reached instead; a * for a missing seed."""
    if not runs:
        return ""
    seconds = median_seconds(runs)
    text = f"({final_accuracy(runs)})" if np.isinf(seconds) else f"{seconds:.2f}"
    return text + "\\*" * (len(SEEDS) - len(runs))


def markdown(rows: Sequence[Row]) -> str:
    """A table for each problem, with a `cell` for each mode and number of workers, and the final accuracies."""
    tables = []
    for name, problem in PROBLEMS.items():
        lines = []
        for mode in MODES + VARIANTS:
            runs = {workers: select(rows, name, mode, workers) for workers in WORKERS}
            if any(runs.values()):
                lines.append([f"`{mode}`", *map(cell, runs.values()), *(final_accuracy(runs[n]) for n in COMPARED)])
        head = [f"{problem.title}: seconds to {problem.target}", *map(str, WORKERS)]
        tables += [table([*head, *(f"accuracy, {workers}" for workers in COMPARED)], lines)] if lines else []
    return "\n\n".join(tables)


def draw(rows: Sequence[Row], path: Path) -> None:
    """Time against workers for each problem; what never reaches the target is marked above the panel's lines."""
    reached = {name: one for name, one in PROBLEMS.items() if any(r["problem"] == name and r["seconds"] for r in rows)}
    with open_figure(path, (11.5, 4.4)) as figure:
        panels = figure.subplots(1, len(reached), squeeze=False)[0]
        for panel, (name, problem) in zip(panels, reached.items(), strict=True):
            for number, (mode, color) in enumerate(zip(MODES + VARIANTS, (*COLORS, "0.3"), strict=True)):
                times = {n: median_seconds(runs) for n in WORKERS if (runs := select(rows, name, mode, n))}
                if not times:
                    continue
                width = 2.6 if mode == MODES[0] else 1.2
                panel.plot(list(times), list(times.values()), "o-", color=color, linewidth=width, label=mode)
                missed = [n for n, seconds in times.items() if np.isinf(seconds)]
                heights = [0.985 - 0.015 * number] * len(missed)
                panel.plot(missed, heights, "x", color=color, transform=panel.get_xaxis_transform())
            if runs := select(rows, name, MODES[0], WORKERS[0]):
                ideal = [median_seconds(runs) * WORKERS[0] / workers for workers in WORKERS]
                panel.plot(WORKERS, ideal, ":", color="0.5", label="the limit")
            panel.set_xscale("log", base=2)
            panel.set_yscale("log")
            panel.margins(y=0.2)
            panel.set_xticks(WORKERS, map(str, WORKERS))
            panel.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
            panel.yaxis.set_major_formatter("{x:g}")
            panel.minorticks_off()
            panel.set(xlabel="workers", ylabel="seconds", title=f"{problem.title}, to an accuracy of {problem.target}")
        panel.legend(loc="upper left", bbox_to_anchor=(1.02, 1), fontsize=8)
        add_heading(figure, "Time to accuracy", f"no rate given; virtual clock; x: not within {EPOCHS} epochs")


def renew(rows: Sequence[Row], page: Path) -> None:
    """Replace what the page has between two `MARK`s by the tables, and redraw its picture."""
    before, _, after = page.read_text().split(MARK)
    page.write_text(f"{before}{MARK}\n\n{markdown(rows)}\n\n{MARK}{after}")
    draw(rows, page.parent / "pictures" / "many_workers.png")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--source", type=Path, help="folder of MNIST's IDX files")
    parser.add_argument("--out", type=Path, required=True, help="file with a result on each line")
    parser.add_argument("--minutes", type=float, default=np.inf, help="begin no training after so much CPU time")
    parser.add_argument("--report", action="store_true", help="train nothing, only report what is in --out")
    parser.add_argument("--page", type=Path, help="Markdown page whose tables and picture to renew")
    arguments = parser.parse_args()
    done = {(row["problem"], row["mode"], row["workers"], row["seed"]) for row in read(arguments.out)}
    for training in () if arguments.report else trainings():
        if training not in done and time.process_time() < 60 * arguments.minutes:
            line = json.dumps(measure(*training, arguments.source))
            print(line, flush=True)
            with arguments.out.open("a") as file:
                print(line, file=file)
    print(markdown(read(arguments.out)))
    if arguments.page:
        renew(read(arguments.out), arguments.page)


if __name__ == "__main__":
    main()
