"""The time of one exchange (update up, the master's step, weights down), compared with plain MPI.

    python benchmarks/exchange.py --rounds 5 --out exchange.json

The limit is a ping-pong of the same number of bytes with plain MPI calls and the same step, in place. `auto`, `shm` and
`mpi` are the exchanges of one worker in a training with that `--transport`: from the moment that its update is complete
until it has the new weights. With `auto`, it updates the weights in shared memory itself. `spin`
adds `--wait spin`: MPI itself never sleeps, as in the limit. `plain MPI, training` is the limit with a backward pass
and a new gradient before each exchange, which are not timed but displace MPI from the caches, as in any training.
Each round is one job, in which all of these follow each other within seconds.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from launch import ranks_of
from paired import line, medians, ratios
from torch import Tensor, nn

from nnlo import Algo, Data, ModelBuilder, MPIManager
from nnlo.comm.base import Transport
from nnlo.comm.trace import Trace
from nnlo.tensors.flat import HEADER_BYTES

SIZES = (10**4, 10**5, 10**6, 10**7, 10**8)
LIMIT, COLD = "limit", "plain MPI, training"
#: Transports, each perhaps with a way to wait, and what they are in words.
WAYS = {
    "auto": "in shared memory",
    "shm": "messages in shared memory",
    "shm spin": "messages in shared memory, --wait spin",
    "mpi": "MPI messages",
    "mpi spin": "MPI messages, --wait spin",
}
CONTENDERS = (LIMIT, COLD, *WAYS)
RATE = 0.01
WARM_UP = 5


def turns(parameters: int) -> int:
    """The number of exchanges to time, which take about a second."""
    return max(8, min(1000, 2 * 10**8 // parameters))


class NoOpFunction(torch.autograd.Function):
    """A model without any computation: its gradient stays as it is."""

    @staticmethod
    def forward(ctx: Any, weights: Tensor, x: Tensor) -> Tensor:
        return torch.zeros(len(x), 1)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[None, None]:
        return None, None


class Vector(nn.Module):
    def __init__(self, parameters: int) -> None:
        super().__init__()
        self.weights = nn.Parameter(torch.zeros(parameters))

    def forward(self, x: Tensor) -> Tensor:
        return NoOpFunction.apply(self.weights, x)  # type: ignore[no-any-return,no-untyped-call]


class Builder(ModelBuilder):
    def __init__(self, parameters: int) -> None:
        super().__init__()
        self.parameters = parameters

    def build_model(self) -> nn.Module:
        return Vector(self.parameters)


class Batches(Data):
    def __init__(self, count: int) -> None:
        super().__init__(1)
        self.count = count

    def generate_data(self) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        for _ in range(self.count):
            yield np.zeros((1, 1), np.float32), np.zeros((1, 1), np.float32)


def limit(comm: Any, parameters: int, trains: bool) -> list[float]:
    """The seconds of each round trip, on rank 1."""
    mine, other = torch.zeros(parameters), torch.zeros(parameters)
    model, x, seconds = Vector(parameters), torch.zeros(1, 1), []
    for _ in range(WARM_UP + turns(parameters)):
        if trains and comm.rank == 1:
            nn.functional.mse_loss(model(x), x).backward()
            other.zero_()
        began = time.perf_counter()
        if comm.rank == 1:
            comm.Send(other.numpy(), 0)
            comm.Recv(mine.numpy(), 0)
        else:
            comm.Recv(other.numpy(), 1)
            mine.add_(other, alpha=-RATE)
            comm.Send(mine.numpy(), 1)
        seconds.append(time.perf_counter() - began)
    return seconds


class Exchanges(Trace):
    """Takes the time of exchanges, and of nothing else that a timeline would hold."""

    def __init__(self) -> None:
        self.seconds: list[float] = []

    def now(self) -> float:
        return time.perf_counter()

    def add(self, name: str, began: float, *values: int) -> None:
        if name == "exchange" and values[0] > HEADER_BYTES:
            self.seconds.append(time.perf_counter() - began)


def time_exchanges(comm: Any, parameters: int, way: str) -> list[float]:
    """The seconds of each of the worker's exchanges, on rank 1."""
    trace = Exchanges()
    if comm.rank == 1:
        Transport.trace = trace
    algo = Algo("sgd", lr=RATE, loss="mse", metrics=())
    data, builder = Batches(WARM_UP + turns(parameters)), Builder(parameters)
    transport, *wait = way.split()
    options: dict[str, Any] = {"wait": wait[0]} if wait else {}
    MPIManager(comm, data, algo, builder, 1, None, None, output=None, transport=transport, **options).train()
    return trace.seconds


def rank(parameters: int) -> None:
    """Runs on each rank of a round; rank 1 prints the median microseconds of each contender."""
    from mpi4py import MPI

    comm, found = MPI.COMM_WORLD, {}
    for way in CONTENDERS:
        seconds = time_exchanges(comm, parameters, way) if way in WAYS else limit(comm, parameters, trains=way == COLD)
        if comm.rank == 1:
            found[way] = 1e6 * statistics.median(seconds[WARM_UP:])
    if found:
        print(json.dumps(found), flush=True)


def measure_rounds(parameters: int, rounds: int) -> dict[str, list[dict[str, float]]]:
    """The results of each round, by contender."""
    found = []
    for _ in range(rounds):
        found.append(ranks_of(__file__, 2, parameters))
        print(f"{parameters:,} parameters  {line(found[-1])}", flush=True)
    return {way: [{"microseconds": one[way]} for one in found] for way in CONTENDERS}


def row(parameters: int, figures: dict[str, list[dict[str, float]]]) -> str:
    """The limit, and for each of the others the medians of its ratio to that and of its difference."""
    cells = [f"{parameters:,}", f"{medians(figures)[LIMIT]['microseconds']:,.0f} us"]
    for way in CONTENDERS[1:]:
        pairs = zip(figures[way], figures[LIMIT], strict=True)
        more = statistics.median(ours["microseconds"] - least["microseconds"] for ours, least in pairs)
        cells.append(f"{statistics.median(ratios(figures, way, LIMIT, 'microseconds')):.2f} ({more:+,.0f} us)")
    return f"| {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--sizes", type=float, nargs="+", default=SIZES, help="numbers of parameters")
    parser.add_argument("--out", type=Path, help="JSON file for all results")
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.rank:
        rank(arguments.rank)
        return
    found = {size: measure_rounds(size, arguments.rounds) for size in map(int, arguments.sizes)}
    head = [f"| parameters | {' | '.join(CONTENDERS)} |", "| --- " * (1 + len(CONTENDERS)) + "|"]
    print("", *head, *(row(size, figures) for size, figures in found.items()), sep="\n")
    if arguments.out is not None:
        arguments.out.write_text(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
