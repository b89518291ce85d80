"""The time of a run whose validation set is ten times its training set, with and without the help of its two workers.

    python benchmarks/micro/validation.py                   # real ranks
    python benchmarks/micro/validation.py --virtual         # on the virtual clock, with 2 and 3 cores
    python benchmarks/micro/validation.py --against ../old  # without a mode, here and in a checkout with its own .venv

The mnist network trains on random images. Runs with and without sharing take turns in one job. With --against, the
checkouts take turns, and a validation lasts from `on_test_begin` to `on_test_end`.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
from pathlib import Path
from typing import Any

from helpers.launch import PYTHON, figures, ranks_of
from helpers.quick import parse_with_quick

RANKS = 3
VALIDATION_FACTOR = 10
MODES = ("downpour", "allreduce")
#: Seconds per sample on the virtual clock: about those of the mnist network, whose training takes three times as long.
TRAINING_SECONDS = 2.7e-4
VALIDATION_SECONDS = 0.9e-4


def train(options: argparse.Namespace, **settings: Any) -> Any:
    """The history of a run with these further `settings` of `fit`."""
    import torch

    import nnlo
    from nnlo.models.mnist import get_model

    torch.manual_seed(0)
    sizes = (options.samples, VALIDATION_FACTOR * options.samples)
    shape = (1, 1) if options.virtual else (28, 28)  # simulated times do not depend on the model
    data = [(torch.randn(size, *shape, 1), torch.randint(10, (size,))) for size in sizes]
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(1, 10)) if options.virtual else get_model()
    settings |= {"loss": "categorical_crossentropy", "batch": 100, "epochs": options.epochs}
    return nnlo.fit(model, *data, verbose=False, **settings)


def measure_default(options: argparse.Namespace) -> dict[str, float]:
    """On rank 0, the seconds of a run without a mode, and those of its average validation."""
    import nnlo

    class Stopwatch(nnlo.Callback):
        changes_training = False
        seconds = 0.0

        def on_test_begin(self, logs: dict[str, Any]) -> None:
            self.began = time.perf_counter()

        def on_test_end(self, logs: dict[str, Any]) -> None:
            self.seconds += time.perf_counter() - self.began

    stopwatch = Stopwatch()
    history = train(options, callbacks=[stopwatch])
    return {"validation": stopwatch.seconds / options.epochs, "run": history["seconds"]}


def compare_defaults(options: argparse.Namespace) -> None:
    pythons = (options.against.resolve() / ".venv" / "bin" / "python", PYTHON)
    commands = [["mpirun", "-np", str(RANKS), str(python), __file__, "--rank", *sys.argv[1:]] for python in pythons]
    rounds = [list(map(figures, commands)) for _ in range(options.rounds)]
    print("| time of a | other checkout | this checkout | ratio |\n| --- | --- | --- | --- |")
    for name in ("validation", "run"):
        other, own = (statistics.median(run[name] for run in runs) for runs in zip(*rounds, strict=True))
        print(f"| {name} | {other:.2f} s | {own:.2f} s | {own / other:.2f} |")


def measure(options: argparse.Namespace, comm: Any = None) -> dict[str, Any]:
    """For each mode, the seconds of each round without and with sharing, and whether the metrics were the same."""
    results = {}
    for mode in MODES:
        rounds = [
            [train(options, comm=comm, mode=mode, share_validation=shares) for shares in (False, None)]
            for _ in range(options.rounds)
        ]
        losses = {tuple(entry["val_loss"] for entry in history["epochs"]) for pair in rounds for history in pair}
        results[mode] = {"seconds": [[run["seconds"] for run in pair] for pair in rounds], "same": len(losses) == 1}
    return results


def print_rows(where: str, results: dict[str, Any]) -> None:
    for mode, result in results.items():
        alone, shared = map(statistics.median, zip(*result["seconds"], strict=True))
        ratio = statistics.median(with_help / without for without, with_help in result["seconds"])
        same = "asynchronous" if mode == "downpour" else "yes" if result["same"] else "NO"
        print(f"| {where} | `{mode}` | {alone:.2f} s | {shared:.2f} s | {ratio:.2f} | {same} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--samples", type=int, default=3000, help="the size of the training set")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--virtual", action="store_true", help="simulate the times")
    parser.add_argument("--against", type=Path, help="compare the default with that of this checkout")
    parser.add_argument("--rank", action="store_true", help=argparse.SUPPRESS)
    options = parse_with_quick(parser, samples=200, epochs=1, rounds=1)
    if options.rank:
        from nnlo.runtime.launcher import launched_rank

        results = measure_default(options) if options.against else measure(options)
        if not launched_rank():
            print(json.dumps(results))
        return
    if options.against:
        compare_defaults(options)
        return
    print("| ranks | mode | rank 0 alone | shared | ratio | same metrics |\n| --- | --- | --- | --- | --- | --- |")
    if not options.virtual:
        print_rows("real", ranks_of(__file__, RANKS, *sys.argv[1:]))
        return
    from nnlo.comm.costs import Costs, Host
    from nnlo.comm.virtual import VirtualWorld

    options.rounds = 1
    costs = Costs(compute=TRAINING_SECONDS, offload=VALIDATION_SECONDS)
    for cores in (2, 3):
        world = VirtualWorld(RANKS, hosts=[Host(tuple(range(RANKS)), cores)], costs=costs, direct=True)
        print_rows(f"virtual, {cores} cores", measure(options, world))


if __name__ == "__main__":
    main()
