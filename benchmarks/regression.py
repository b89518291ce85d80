"""Samples/s of this checkout relative to another one, which needs a .venv of its own (`make demo` there).

    git worktree add ../before COMMIT && make -C ../before demo
    python benchmarks/regression.py ../before --workloads tiny --only downpour allreduce

Both train the workloads of `throughput.py` with the same flags, in turns of 0.1 s (`turns.py`).
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from quick import parse_with_quick
from throughput import MODES, training
from turns import median_ratio, started, take_turns
from workloads import WORKLOADS, Workload

DEFAULT_MODES = ["downpour", "downpour --transport mpi", "downpour --synchronous", "allreduce"]


def compare(workload: Workload, listed: Path, mode: str, arguments: argparse.Namespace) -> tuple[float, float]:
    """The ratio of this checkout's throughput to the other's, and its standard error."""
    flags, workers = MODES[mode]
    checkouts = {"this": None, "other": arguments.checkout.resolve()}
    commands = {
        name: (training(workload, listed, flags, workers, root), 1 + workers) for name, root in checkouts.items()
    }
    with started(commands, arguments.rounds * arguments.seconds) as contenders:
        speeds = take_turns(contenders, arguments.rounds, arguments.seconds)
    return median_ratio(speeds["this"], speeds["other"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path, help="the checkout to compare with")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="that each checkout computes in a round")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--only", nargs="+", choices=MODES, default=DEFAULT_MODES)
    arguments = parse_with_quick(parser, rounds=1, seconds=0.2, workloads=["tiny"], only=["downpour"])
    if not (arguments.checkout / ".venv").is_dir():
        parser.error(f"{arguments.checkout} has no .venv: run `make demo` there")
    with tempfile.TemporaryDirectory() as folder:
        for name in arguments.workloads:
            listed = WORKLOADS[name].write(Path(folder))
            for mode in arguments.only:
                ratio, error = compare(WORKLOADS[name], listed, mode, arguments)
                print(f"| {name} | {mode} | {ratio:.3f} ±{error:.3f} |", flush=True)


if __name__ == "__main__":
    main()
