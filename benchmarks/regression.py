"""Speed and memory of this checkout relative to another one, which needs a .venv (`make demo` there).

    git worktree add ../before COMMIT && make -C ../before demo
    python benchmarks/regression.py ../before --workloads tiny --only downpour allreduce
    python benchmarks/regression.py ../before --parts buffers
    python benchmarks/regression.py ../before --parts readme --headlines cnn large --rounds 3

The part `readme` runs this checkout's scripts for the rows of the README's table (`helpers/headlines.py`), with each
checkout's nnlo in turn. The rows with hosts need root.

In the other parts, both checkouts run the same programs in turns of 0.1 s (`helpers/turns.py`). The part `throughput`
compares the samples/s of the workloads of `throughput.py`. The part `buffers` compares the time of a step and the peak
memory of a custom loop with a constant buffer of 95 MiB (`contenders/table.py`): persistent or not, and with or without
micro-batches.
"""

from __future__ import annotations

import argparse
import re
import shlex
import statistics
import tempfile
from functools import cache
from itertools import product
from pathlib import Path

from contenders.table import BATCH
from helpers.driver_command import training
from helpers.headlines import HEADLINES
from helpers.launch import CONTENDERS, PYTHON, said
from helpers.quick import parse_with_quick
from helpers.turns import Contender, median_ratio, started, take_turns
from helpers.workloads import WORKLOADS, Workload
from throughput import MODES

DEFAULT_MODES = ["default", "downpour", "downpour --transport mpi", "downpour --synchronous", "allreduce"]
PARTS = ["throughput", "buffers", "readme"]
BUFFERS = ["persistent", "non-persistent"]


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


def report_throughput(arguments: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as folder:
        for name in arguments.workloads:
            listed = WORKLOADS[name].write(Path(folder))
            for mode in arguments.only:
                ratio, error = compare(WORKLOADS[name], listed, mode, arguments)
                print(f"| {name} | {mode} | {ratio:.3f} ±{error:.3f} |", flush=True)


def read_peak_mib(contender: Contender) -> float:
    """The most memory that the contender's only process has held."""
    [pid] = contender.pids()
    [kib] = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kib) / 1024


def find_pythons(checkout: Path) -> dict[str, str]:
    """The interpreters of this checkout and of the other."""
    return {"this": PYTHON, "other": str(checkout.resolve() / ".venv/bin/python")}


def compare_table(flags: list[str], arguments: argparse.Namespace) -> str:
    """The cells of a row for `contenders/table.py` with these flags."""
    pythons = find_pythons(arguments.checkout)
    script = [str(CONTENDERS / "table.py"), "--rows", str(arguments.rows), *flags]
    commands = {name: ([python, *script], 1) for name, python in pythons.items()}
    with started(commands, arguments.rounds * arguments.seconds) as contenders:
        speeds = take_turns(contenders, arguments.rounds, arguments.seconds / 2)  # four loops share the time
        peak = {name: read_peak_mib(contender) for name, contender in contenders.items()}
    step = {name: 1000 * BATCH / statistics.median(rounds) for name, rounds in speeds.items()}
    ratio, error = median_ratio(speeds["other"], speeds["this"])
    times = f"{step['this']:.1f} | {step['other']:.1f} | {ratio:.3f} ±{error:.3f}"
    return f"{times} | {peak['this']:.0f} | {peak['other']:.0f} | {peak['this'] / peak['other']:.3f}"


def report_buffers(arguments: argparse.Namespace) -> None:
    print("| buffer | micro-batches | step, ms | the other's | ratio | peak, MiB | the other's | ratio |")
    print("| --- " * 8 + "|")
    for kind, count in product(arguments.buffers, (1, 4)):
        flags = ["--persistent"] if kind == "persistent" else []
        if count > 1:
            flags += ["--micro-batch", str(BATCH // count)]
        print(f"| {kind} | {count if count > 1 else 'none'} | {compare_table(flags, arguments)} |", flush=True)


def report_headlines(arguments: argparse.Namespace) -> None:
    pythons = find_pythons(arguments.checkout)

    @cache  # some commands print several of the figures
    def run(command: str, checkout: str, _round: int) -> str:
        script, *flags = shlex.split(command)
        python = pythons[checkout]
        quick = ["--quick"] if arguments.quick else []
        return said([python, str(Path(__file__).parent / script), *flags, *quick], NNLO_BENCHMARK_PYTHON=python)

    print("| row of the README | column | this checkout | the other | ratio; above 1 is better |")
    print("| --- " * 5 + "|")
    for name in arguments.headlines:
        headline = HEADLINES[name]
        rounds = [
            [headline.read(run(headline.command, checkout, turn)) for checkout in pythons]
            for turn in range(arguments.rounds)
        ]
        this, other = map(statistics.median, zip(*rounds, strict=True))
        ratio = other / this if headline.is_cost else this / other
        print(f"| {name} | {headline.column} | {this:g} | {other:g} | {ratio:.3f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path, help="the checkout to compare with")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="that each checkout computes in a round")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--only", nargs="+", choices=MODES, default=DEFAULT_MODES)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--buffers", nargs="+", choices=BUFFERS, default=BUFFERS)
    parser.add_argument("--rows", type=int, default=25_000, help="of the buffer, each of 1,000 floats")
    parser.add_argument("--headlines", nargs="+", choices=HEADLINES, default=list(HEADLINES))
    few = {"workloads": ["tiny"], "only": ["downpour"], "buffers": ["persistent"], "headlines": ["large", "large-peak"]}
    arguments = parse_with_quick(parser, rounds=1, seconds=0.2, rows=100, **few)
    if not (arguments.checkout / ".venv").is_dir():
        parser.error(f"{arguments.checkout} has no .venv: run `make demo` there")
    if "throughput" in arguments.parts:
        report_throughput(arguments)
    if "buffers" in arguments.parts:
        report_buffers(arguments)
    if "readme" in arguments.parts:
        report_headlines(arguments)


if __name__ == "__main__":
    main()
