"""What several parameter servers gain on slow links, beside allreduce and DistributedDataParallel over gloo.

    python benchmarks/studies/parameter_servers.py

Every rank has a host of its own, a network namespace (`helpers/hosts.py`) whose link is limited. Needs Linux and root.
A batch is a sleep, so the links set the pace and not the cores. All contenders train one after another in one job, with
equal workers and with one that is 4 times as slow. The rate is that of the workers' batches after their first two, each
of which is an update. A server's use of its link is the bytes of weights per second, each way, over the link's rate.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from helpers.hosts import Hosts, missing
from helpers.launch import PYTHON, said
from helpers.quick import parse_with_quick
from helpers.scaling_ranks import Batches
from torch import Tensor, nn

from nnlo import Algo, Callback, ModelBuilder, MPIManager

DDP = "DDP over gloo"
#: The number of servers, and further options of `Algo`.
CONTENDERS: dict[str, tuple[int, dict[str, Any]]] = {
    "1 server": (1, {}),
    "2 servers": (2, {}),
    "4 servers": (4, {}),
    "4 servers, --synchronous": (4, {"synchronous": True}),
    "allreduce": (1, {"mode": "allreduce"}),
    DDP: (0, {}),
}
FIRST_WORKER = max(servers for servers, _ in CONTENDERS.values())
WARM_UP = 2
RATE = 0.01


class Mean(nn.Module):
    """A model with hardly any computation, all of whose weights get a gradient."""

    def __init__(self, parameters: int) -> None:
        super().__init__()
        self.weights = nn.Parameter(torch.ones(parameters))

    def forward(self, x: Tensor) -> Tensor:
        return x + self.weights.mean()


class MeanBuilder(ModelBuilder):
    def __init__(self, parameters: int) -> None:
        super().__init__()
        self.parameters = parameters

    def build_model(self) -> nn.Module:
        return Mean(self.parameters)


class Alarm(Callback):
    """Stops training so many seconds after its first step, but not before so many batches."""

    changes_training = False

    def __init__(self, seconds: float, batches: int) -> None:
        self.batches = batches
        self.seconds = seconds
        self.began: float | None = None

    def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
        self.began = self.began or time.monotonic()
        if time.monotonic() > self.began + self.seconds and logs["samples"] >= self.batches:
            self.manager.stop("the time is up", at_once=True)


def train_ddp(comm: Any, arguments: argparse.Namespace, delay: Callable[[int], float]) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    meeting = f"file://{arguments.rank}/meeting"
    if not torch.distributed.is_initialized():
        torch.distributed.init_process_group("gloo", init_method=meeting, rank=comm.rank, world_size=comm.size)
    module = Mean(arguments.parameters)
    model = nn.parallel.DistributedDataParallel(module)
    began = time.monotonic()
    while module.weights.grad is None or not is_over(module.weights.grad):
        module.weights.grad = None
        time.sleep(delay(comm.rank))
        sign = -1e6 if time.monotonic() > began + arguments.seconds else 1.0
        (sign * model(torch.zeros(1))).backward()
        module.weights.data.sub_(module.weights.grad, alpha=RATE)


def is_over(gradient: Tensor) -> bool:
    """A worker whose time is up makes the mean gradient negative, which stops all in the same step."""
    return bool(gradient[0] < 0)


def measure(world: Any, arguments: argparse.Namespace, name: str, slowness: float) -> float:
    """Train with the ranks that this contender takes; returns this rank's batches per second."""
    servers, options = CONTENDERS[name]
    takes_part = world.rank < servers or world.rank >= FIRST_WORKER
    comm = world.Split(takes_part, world.rank)
    times: list[float] = []

    def delay(rank: int) -> float:
        times.append(time.monotonic())
        return float(arguments.batch_seconds * (slowness if rank == comm.size - 1 else 1))

    if takes_part and name == DDP:
        train_ddp(comm, arguments, delay)
    elif takes_part:
        algo = Algo("sgd", lr=RATE, loss="mse", metrics=(), **{"mode": "downpour"} | options)
        alarm = Alarm(arguments.seconds, (WARM_UP + 2) * arguments.workers)
        given = {"num_servers": servers, "delay": delay, "callbacks": [alarm], "output": None}
        MPIManager(comm, Batches(), algo, MeanBuilder(arguments.parameters), 1, None, None, **given).train()
    done = world.Ibarrier()
    while not done.Test():
        time.sleep(0.05)
    times = times[WARM_UP:]
    return (len(times) - 1) / (times[-1] - times[0]) if len(times) > 1 else 0.0


def rank(arguments: argparse.Namespace) -> None:
    """Runs on every rank; rank 0 writes the rates as they come."""
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    rates: dict[str, list[float]] = {}
    for slowness in arguments.slowness:
        for name in arguments.only:
            rates.setdefault(name, []).append(world.allreduce(measure(world, arguments, name, slowness)))
            if world.rank == 0:
                (arguments.out or arguments.rank / "rates.json").write_text(json.dumps(rates))


def table(rates: dict[str, list[float]], arguments: argparse.Namespace) -> str:
    slow = [f"updates/s, one worker {slowness:g} times as slow" for slowness in arguments.slowness[1:]]
    columns = ["", "updates/s", f"relative to {arguments.only[0]}", "use of a server's link, each way", *slow]
    rows = [columns, ["---"] * len(columns)]
    for name, (first, *others) in rates.items():
        servers, options = CONTENDERS[name]
        bits = first * 32 * arguments.parameters
        use = f"{bits / servers / (1e6 * arguments.mbit):.2f}" if servers and "mode" not in options else ""
        relative = first / rates[arguments.only[0]][0]
        rows.append([name, f"{first:.2f}", f"{relative:.2f}", use, *(f"{rate:.2f}" for rate in others)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--parameters", type=int, default=10**6)
    parser.add_argument("--mbit", type=int, default=100, help="Mbit/s of each host's link, each way")
    parser.add_argument("--batch-seconds", type=float, default=0.1)
    parser.add_argument("--seconds", type=float, default=25, help="of each training")
    parser.add_argument("--slowness", type=float, nargs="+", default=[1, 4], help="of the last worker, in turn")
    parser.add_argument("--only", nargs="+", default=list(CONTENDERS), choices=CONTENDERS, metavar="NAME")
    parser.add_argument("--out", type=Path, help="JSON file for all results")
    parser.add_argument("--rank", type=Path, help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, workers=2, parameters=10_000, batch_seconds=0.01, seconds=0.2, slowness=[1])
    if arguments.rank:
        rank(arguments)
        return
    if reason := missing():
        sys.exit(reason)
    ranks = FIRST_WORKER + arguments.workers
    with tempfile.TemporaryDirectory() as folder, Hosts(ranks) as hosts:
        hosts.limit(f"{arguments.mbit}mbit")
        said(hosts.mpirun(ranks, [PYTHON, __file__, *sys.argv[1:], "--rank", folder]))
        rates = json.loads((arguments.out or Path(folder, "rates.json")).read_text())
    print(table(rates, arguments))


if __name__ == "__main__":
    main()
