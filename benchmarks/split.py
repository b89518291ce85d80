"""Speed with split batches: `fit` and an own loop against DDP, with the same ranks and the same global batch.

python benchmarks/split.py                    # all rows; those with hosts need root
python benchmarks/split.py --rows two four    # one host

A perceptron of 4 MB trains on 32 samples for each rank, and each batch sleeps, as if an accelerator computed it. The
programs take turns within one job. A figure is the median step on the slowest rank, without the first steps, and then
the median of the rounds. The hosts are network namespaces (`hosts.py`).
"""

from __future__ import annotations

import argparse
import json
import tempfile
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch.distributed as dist
import torch.nn.functional as F
from hosts import BURST, Hosts, missing
from launch import PYTHON, figures, ranks_of
from links import make_perceptron
from paired import medians, repeated
from programs import UNTIMED_STEPS, TimedLoss, train_by_ddp, train_by_fit, train_by_loop
from quick import parse_with_quick
from scaling_report import table

from nnlo.comm import world_comm
from nnlo.runtime.memory import keep_freed_memory

PART = 32
LAYERS = 6
PROGRAMS = {"fit": train_by_fit, "own loop": train_by_loop}


class Row(NamedTuple):
    """The ranks, the seconds that a batch sleeps, and the rate of each host's link; no rate stands for one host."""

    title: str
    ranks: int
    sleep: float
    rate: str | None = None


ROWS = {
    "two": Row("2 ranks of one host, 0.1 s", 2, 0.1),
    "four": Row("4 ranks of one host, 0.1 s", 4, 0.1),
    "eight": Row("8 hosts at 1 Gbit/s, 0.4 s", 8, 0.4, "1gbit"),
}


def run_rank(names: list[str], sleep: float, steps: int, folder: str) -> None:
    """One process of a job; the first prints the seconds of each program's step."""
    comm = world_comm()
    keep_freed_memory()  # which nnlo would do only for the programs after its first
    batch = PART * comm.size
    results = {}
    for name in ("DDP", *names):
        model, data, _ = make_perceptron(LAYERS, (UNTIMED_STEPS + steps + 1) * batch)
        loss = TimedLoss(F.mse_loss, sleep)
        if name == "DDP":
            dist.init_process_group("gloo", f"file://{folder}/store", rank=comm.rank, world_size=comm.size)
            train_by_ddp(model, data, PART, loss)
            dist.destroy_process_group()
        else:
            PROGRAMS[name](model, data, batch, loss, split_batches=True)
        results[name] = {"seconds": max(comm.allgather(loss.median_seconds(steps)))}
    if comm.rank == 0:
        print(json.dumps(results))


def run_job(row: Row, arguments: argparse.Namespace) -> list[tuple[str, dict[str, float]]]:
    with tempfile.TemporaryDirectory() as folder:
        task = json.dumps([arguments.programs, row.sleep, arguments.steps, folder])
        if row.rate is None:
            return list(ranks_of(__file__, row.ranks, task).items())
        with Hosts(row.ranks) as hosts:
            hosts.limit(row.rate, arguments.burst)
            command = hosts.mpirun(row.ranks, [PYTHON, __file__, "--rank", task])
            return list(figures(command, GLOO_SOCKET_IFNAME="eth0").items())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    parser.add_argument("--burst", default=BURST, help="how much a link lets pass at once, in tc's notation")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=20, help="how many steps of a program are timed")
    parser.add_argument("--out", type=Path, help="a JSON file for the results")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, rows=["two"], rounds=1, steps=1)
    if arguments.rank:
        run_rank(*json.loads(arguments.rank))
        return
    rows = [ROWS[name] for name in arguments.rows]
    if any(row.rate for row in rows) and (reason := missing()):
        parser.error(reason)
    results = {row.title: repeated(partial(run_job, row, arguments), arguments.rounds) for row in rows}
    lines = []
    for row in rows:
        speeds = {name: PART * row.ranks / middle["seconds"] for name, middle in medians(results[row.title]).items()}
        ratios = [f"{speeds[name] / speeds['DDP']:.2f}" for name in arguments.programs]
        lines.append([row.title, f"{speeds['DDP']:.0f}", *ratios])
    print(table(["ranks and sleep", "DDP, samples/s", *arguments.programs], lines))
    if arguments.out:
        arguments.out.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
