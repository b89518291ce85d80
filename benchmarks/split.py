"""Speed with split batches: `fit` and a custom loop against DDP, with the same ranks and the same global batch.

python benchmarks/split.py                                # all rows; those with hosts need root
python benchmarks/split.py --rows two four                # one host
python benchmarks/split.py --rows 3 6 3x2 --mpis openmpi  # some hosts, with one MPI
python benchmarks/split.py --rows 24-layers 24-norms      # sums that have to travel during the backward pass

A perceptron of 4 MB trains on 32 samples for each rank, and each batch sleeps, as if an accelerator computed it. In the
rows of layers, one of 96 MB trains with SGD on 2 samples for each rank, and the time lies in its layers: together they
sleep for 1.44 s forwards and 2.88 s backwards. These rows time a third of the steps. The row `readme` has the
README's model, which does not sleep, and times 50 times the steps.

As in the README's loop, `nnlo.gather` joins the outputs and labels before the loss, also in `fit`. The perceptron is a
classifier too, unless `--classes 0` leaves its outputs as wide as its layers. Both programs also run without a gather.

The programs take turns within one job. A figure is the median step on the slowest rank, without the first steps, and
then the median of the rounds. The hosts are network namespaces (`helpers/hosts.py`). One host uses the environment's
own MPI.

In the rows of layers, the emulated links take processor time, which stretches the backward pass. The cost of
synchronised BatchNorm is waiting: in the backward pass, each layer's all-reduce queues behind the buckets that fill the
link.
"""

from __future__ import annotations

import argparse
import json
import math
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import torch.nn.functional as F
from helpers.hosts import BURST, MPIS, Hosts, missing
from helpers.launch import PYTHON, figures, ranks_of
from helpers.paired import medians, repeated
from helpers.programs import UNTIMED_STEPS, TimedLoss, train_by_ddp, train_by_fit, train_by_loop
from helpers.quick import parse_with_quick
from helpers.scaling_report import table
from multi_host import Workload, make_perceptron
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.utils.data import TensorDataset

import nnlo
from nnlo.comm import world_comm
from nnlo.runtime.memory import keep_freed_memory

PART = 32
LAYERS = 6
SLEEPING_PARAMETERS = 24_000_000


def with_gather(train: Callable[..., None]) -> Callable[..., None]:
    def train_with_gather(model: nn.Module, data: TensorDataset, batch: int, loss: TimedLoss, **options: Any) -> None:
        train(model, data, batch, lambda output, labels: loss(*nnlo.gather((output, labels))), **options)

    return train_with_gather


PROGRAMS = {
    "fit": with_gather(train_by_fit),
    "custom loop": with_gather(train_by_loop),
    # The loss is a mean of torch's, which `fit` keeps local, but cannot recognise within `TimedLoss`.
    "fit, no gather": partial(train_by_fit, gather_loss=False),
    "custom loop, no gather": train_by_loop,
}


class Row(NamedTuple):
    """`rate` is that of each host's link. With `in_turn`, consecutive ranks lie on different hosts.

    With `sleeping_layers`, the model has that many layers, which share `sleep` forwards and twice that backwards.
    With `norms`, BatchNorm follows every fourth of them: nnlo synchronises it, and DDP does not.
    With `is_tiny`, the model is the README's, whose step is all fixed cost.
    """

    title: str
    ranks: int
    hosts: int = 1
    rate: str = "100mbit"
    sleep: float = 0.1
    in_turn: bool = False
    fp16: bool = False
    sleeping_layers: int = 0
    norms: bool = False
    is_tiny: bool = False

    @property
    def part(self) -> int:
        """The samples of a rank in a batch."""
        return 2 if self.sleeping_layers else PART

    @property
    def relative_steps(self) -> float:
        """How many steps are timed, as a multiple of `--steps`."""
        if self.is_tiny:
            return 50
        return 1 / 3 if self.sleeping_layers else 1


ROWS = {
    "readme": Row("the README's model, 2 ranks of one host, no sleep", 2, sleep=0, is_tiny=True),
    "two": Row("2 ranks of one host", 2),
    "four": Row("4 ranks of one host", 4),
    **{str(hosts): Row(f"{hosts} hosts at 100 Mbit/s", hosts, hosts) for hosts in range(2, 9)},
    "3x2": Row("3 hosts with 2 ranks each at 100 Mbit/s", 6, 3),
    "3x2-turns": Row("3 hosts with 2 ranks each, placed in turn, at 100 Mbit/s", 6, 3, in_turn=True),
    "8-fp16": Row("8 hosts at 100 Mbit/s, fp16", 8, 8, fp16=True),
    "3-fast": Row("3 hosts at 1 Gbit/s", 3, 3, "1gbit"),
    "8-fast": Row("8 hosts at 1 Gbit/s, sleep of 0.4 s", 8, 8, "1gbit", 0.4),
    "24-layers": Row("4 hosts at 500 Mbit/s, 96 MB in 24 layers", 4, 4, "500mbit", 1.44, sleeping_layers=24),
    "24-norms": Row(
        "4 hosts at 500 Mbit/s, 96 MB in 24 layers, BatchNorm", 4, 4, "500mbit", 1.44, sleeping_layers=24, norms=True
    ),
    "96-layers": Row("4 hosts at 500 Mbit/s, 96 MB in 96 layers", 4, 4, "500mbit", 1.44, sleeping_layers=96),
}


class Sleep(torch.autograd.Function):
    """Passes values and gradients on, after a sleep that is twice as long backwards."""

    @staticmethod
    def forward(context: Any, x: Tensor, seconds: float) -> Tensor:
        context.seconds = seconds
        time.sleep(seconds)
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        time.sleep(2 * context.seconds)
        return gradient, None


class SleepingLayer(nn.Linear):
    def __init__(self, width: int, seconds: float) -> None:
        super().__init__(width, width)
        self.seconds = seconds

    def forward(self, x: Tensor) -> Tensor:
        return Sleep.apply(super().forward(x), self.seconds).tanh()


def make_sleeping_layers(row: Row, samples: int) -> Workload:
    torch.manual_seed(0)
    width = math.isqrt(SLEEPING_PARAMETERS // row.sleeping_layers)
    model = nn.Sequential()
    for number in range(1, row.sleeping_layers + 1):
        model.append(SleepingLayer(width, row.sleep / row.sleeping_layers))
        if row.norms and number % 4 == 0:
            model.append(nn.BatchNorm1d(width))
    model.make_optimizer = partial(torch.optim.SGD, lr=0.01)
    return model, TensorDataset(*torch.randn(2, samples, width)), TimedLoss(F.mse_loss)


def make_tiny_model(samples: int) -> Workload:
    torch.manual_seed(0)
    x = torch.randn(samples, 20)
    model = nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Linear(64, 2))
    model.make_optimizer = partial(torch.optim.AdamW, lr=0.01)
    return model, TensorDataset(x, (x.sum(1) > 0).long()), TimedLoss(F.cross_entropy)


def make_workload(row: Row, samples: int, classes: int) -> Workload:
    if row.is_tiny:
        return make_tiny_model(samples)
    if row.sleeping_layers:
        return make_sleeping_layers(row, samples)
    model, data, _ = make_perceptron(LAYERS, samples)
    if not classes:
        return model, data, TimedLoss(F.mse_loss, row.sleep)
    x = data.tensors[0]
    model.append(nn.Linear(x.shape[1], classes))
    return model, TensorDataset(x, torch.randint(classes, (samples,))), TimedLoss(F.cross_entropy, row.sleep)


def run_rank(names: list[str], fields: list[Any], classes: int, steps: int, folder: str) -> None:
    """One process of a job; the first prints the seconds of each program's step."""
    comm = world_comm()
    keep_freed_memory()  # which nnlo would do only for the programs after its first
    row = Row(*fields)
    batch = row.part * comm.size
    options = {"compress": "fp16"} if row.fp16 else {}
    results = {}
    for name in ("DDP", *names):
        model, data, loss = make_workload(row, (UNTIMED_STEPS + steps + 1) * batch, classes)
        if name == "DDP":
            dist.init_process_group("gloo", f"file://{folder}/store", rank=comm.rank, world_size=comm.size)
            train_by_ddp(model, data, row.part, loss, fp16_compress_hook if row.fp16 else None)
            dist.destroy_process_group()
        else:
            PROGRAMS[name](model, data, batch, loss, split_batches=True, **options)
        results[name] = {"seconds": max(comm.allgather(loss.median_seconds(steps)))}
    if comm.rank == 0:
        print(json.dumps(results))


def run_job(row: Row, mpi: str, arguments: argparse.Namespace) -> list[tuple[str, dict[str, float]]]:
    with tempfile.TemporaryDirectory() as folder:
        steps = math.ceil(arguments.steps * row.relative_steps)
        task = json.dumps([arguments.programs, row, arguments.classes, steps, folder])
        if row.hosts == 1:
            return list(ranks_of(__file__, row.ranks, task).items())
        with Hosts(row.hosts, row.ranks // row.hosts, row.in_turn) as hosts:
            hosts.limit(row.rate, arguments.burst)
            command = hosts.mpirun(row.ranks, [PYTHON, __file__, "--rank", task], MPIS[mpi])
            return list(figures(command, GLOO_SOCKET_IFNAME="eth0").items())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--mpis", nargs="+", choices=MPIS, default=list(MPIS))
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    parser.add_argument("--classes", type=int, default=10, help="the outputs of the perceptron")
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
    if any(row.hosts > 1 for row in rows) and (reason := missing(arguments.mpis)):
        parser.error(reason)
    results = {}
    lines = []
    for row in rows:
        for mpi in arguments.mpis if row.hosts > 1 else [""]:
            title = f"{row.title}, {mpi}" if mpi else row.title
            results[title] = repeated(partial(run_job, row, mpi, arguments), arguments.rounds)
            seconds = {name: middle["seconds"] for name, middle in medians(results[title]).items()}
            ratios = [f"{seconds['DDP'] / seconds[name]:.2f}" for name in arguments.programs]
            lines.append([title, f"{seconds['DDP']:.3f}", *ratios])
    print(table(["ranks", "DDP, seconds a step", *arguments.programs], lines))
    if arguments.out:
        arguments.out.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
