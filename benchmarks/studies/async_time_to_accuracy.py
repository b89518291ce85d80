"""The time to an accuracy with workers of unequal speed, on the virtual clock, with each mode's defaults.

    python benchmarks/studies/async_time_to_accuracy.py --source ../shared/data/mnist
    python benchmarks/studies/async_time_to_accuracy.py --source ../shared/data/mnist \\
        --problems mnist --seeds 1 --modes downpour --speeds 3

The figure is the time that equal workers of the same summed speed need, divided by the time taken. `allreduce` takes
the steps of DDP. A training of a perceptron takes seconds, one of the convolutional network "mnist" over a minute.
"""

from __future__ import annotations

import argparse
import math
import shlex
import statistics
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
from helpers.quick import parse_with_quick
from helpers.scaling_report import table
from helpers.virtual_training import COSTS, VALIDATED_TOGETHER
from many_workers import EPOCHS, PROBLEMS, Arrival, samples_of

from nnlo.cli.training import command
from nnlo.comm.costs import Costs
from nnlo.comm.virtual import VirtualWorld
from nnlo.data import as_data
from nnlo.model import load_model
from nnlo.resolve.training import ResolvedConfig, build_manager

#: How many times as long each of so many workers takes, at a time on the virtual clock.
Slowness = Callable[[int, float], Sequence[float]]


def some_slow(count: int, workers: int, factor: float) -> list[float]:
    return [factor] * count + [1.0] * (workers - count)


@cache
def drawn(workers: int, period: int) -> list[float]:
    """A third of the workers, another in each period, are 3 times as slow."""
    return list(np.random.default_rng(period).permutation(some_slow(workers // 3, workers, 3.0)))


SPEEDS: dict[str, Slowness] = {
    "one 3 times as slow": lambda workers, now: some_slow(1, workers, 3.0),
    "half twice as slow": lambda workers, now: some_slow(workers // 2, workers, 2.0),
    "a third 3 times as slow, another third every 0.15 s": lambda workers, now: drawn(workers, int(now / 0.15)),
    "one 4 times as slow": lambda workers, now: some_slow(1, workers, 4.0),
    "a third 2.5 times as slow": lambda workers, now: some_slow(workers // 3, workers, 2.5),
    "1 to 4 times as slow": lambda workers, now: [1 + 3 * number / (workers - 1) for number in range(workers)],
}


class Result(NamedTuple):
    """The seconds to the target, infinite if that is not reached, and the final accuracy."""

    seconds: float
    accuracy: float


def train(problem: str, mode: str, workers: int, slowness: Slowness, seed: int, source: Path | None) -> Result:
    """Train once, with validations that cost no virtual time."""

    def compute(peer: int, samples: int) -> float:
        return COSTS.compute * samples * slowness(workers, world.now())[peer - 1]

    world = VirtualWorld(1 + workers, costs=Costs(compute=compute, jitter=COSTS.jitter), seed=seed)
    line = command()
    options = line.parse(shlex.split(f"{PROBLEMS[problem].flags} --mode {mode} --epochs {EPOCHS} --seed {seed}"))
    data, val = samples_of(problem, source)
    resolved = ResolvedConfig(load_model(options["model"]), None, None, {}, (), data, as_data(val, VALIDATED_TOGETHER))
    resolved = resolved.with_options(line, options)
    arrival = Arrival(PROBLEMS[problem].target, stops=mode != "downpour")
    history = build_manager(line, options, world, resolved, output=None, verbose=False, callbacks=[arrival]).train()
    return Result(arrival.seconds or math.inf, history["validations"][-1]["val_acc"])


def compare(problem: str, arguments: argparse.Namespace) -> str:
    """A table of means over the seeds. The time of equal workers is inversely proportional to their speed."""
    workers = arguments.workers

    def mean_result(mode: str, slowness: Slowness) -> Result:
        runs = [train(problem, mode, workers, slowness, seed, arguments.source) for seed in range(arguments.seeds)]
        return Result(*map(statistics.mean, zip(*runs, strict=True)))

    equal = mean_result("downpour", lambda workers, now: [1.0] * workers)
    rows = [[f"equal: {equal.seconds:.2f} s", *[""] * len(arguments.modes), f"{equal.accuracy:.4f}"]]
    for name, slowness in list(SPEEDS.items())[: arguments.speeds]:
        ideal = equal.seconds / statistics.mean(1 / factor for factor in slowness(workers, 0.0))
        results = [mean_result(mode, slowness) for mode in arguments.modes]
        rows.append([name, *(f"{ideal / result.seconds:.2f}" for result in results), f"{results[0].accuracy:.4f}"])
    title = f"{PROBLEMS[problem].title} to {PROBLEMS[problem].target}, {workers} workers"
    return table([title, *(f"`{mode}`" for mode in arguments.modes), "final accuracy"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--source", type=Path, help="folder of MNIST's IDX files")
    parser.add_argument("--problems", nargs="+", choices=PROBLEMS, default=["pooled", "teacher"])
    parser.add_argument("--modes", nargs="+", default=["downpour", "allreduce"], help="the first gives the accuracy")
    parser.add_argument("--workers", type=int, default=4, help="with many, Downpour misses the targets")
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--speeds", type=int, default=len(SPEEDS), help="take only so many of the patterns of speeds")
    arguments = parse_with_quick(parser, problems=["digits"], workers=8, seeds=1, speeds=1)
    for problem in arguments.problems:
        print(compare(problem, arguments), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
