"""Forecasts a large job with several parameter servers on the virtual clock, from the core times of real ranks.

    python benchmarks/servers_forecast.py
    python benchmarks/servers_forecast.py --workers 64 --servers 8 16 --gbit 25

Real ranks exchange a tiny model among 2 and 4 servers, and the large one among 2, in shared memory. That gives the core
time of each role for a message and for a parameter. The virtual clock then trains a tiny model, whose slices cost as
much core time and time on the links as those of the large one. Each rank has a core and a link of its own.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from exchange import Batches as CountedBatches
from launch import ranks_of
from scaling_forecast import JITTER, LEAST, WARM_UP, Enough, Steady
from scaling_ranks import Batches, Setting
from servers import MeanBuilder
from torch import Tensor

from nnlo import Callback, MPIManager
from nnlo.comm.base import Transport
from nnlo.comm.costs import Costs
from nnlo.comm.messages import Header, Kind
from nnlo.comm.trace import Trace
from nnlo.comm.virtual import VirtualWorld
from nnlo.comm.virtual.resources import NetworkLinks
from nnlo.tensors.flat import HEADER_BYTES

#: The parameters in a slice of the tiny model.
TINY = 64
LATENCY = 2e-5


class CoreTimes(Trace, Callback):
    """The core time of this process at the end of each span, and on rank 0 of each step."""

    def __init__(self) -> None:
        self.ends: defaultdict[str, list[float]] = defaultdict(list)

    def add(self, name: str, began: float, *values: int) -> None:
        self.ends[name].append(time.process_time())

    def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
        self.add("step", 0.0)

    def per_update(self) -> float:
        """On a server, from step to step; on a worker, from a gradient until it has the new weights."""
        if self.ends["step"]:
            return statistics.median(after - before for before, after in pairwise(self.ends["step"]))
        spans = zip(self.ends["compute"], self.ends["exchange"][1:], strict=False)
        return statistics.median(after - before for before, after in spans)


def core_times(world: Any, servers: int, parameters: int, updates: int) -> list[float]:
    """The seconds for an update on rank 0, on another server and on the only worker."""
    Transport.trace = trace = CoreTimes()
    comm = world.Split(world.rank <= servers, world.rank)
    if world.rank <= servers:
        given = {"num_servers": servers, "callbacks": [trace], "output": None}
        MPIManager(
            comm, CountedBatches(updates), Setting().algo(), MeanBuilder(parameters), 1, None, None, **given
        ).train()
    done = world.Ibarrier()
    while not done.Test():
        time.sleep(0.05)
    seconds = world.allgather(trace.per_update() if world.rank <= servers else 0.0)
    return [seconds[0], seconds[1], seconds[servers]]


@dataclass(frozen=True)
class Prices:
    """Core times in seconds.

    Attributes:
        lead: Rank 0's for an update and its reply, without their parameters.
        order: Rank 0's for a message of orders to one server.
        server: Another server's for an update, its orders and its reply.
        worker: A worker's for the exchange with one server.
        server_parameter: What each parameter adds on a server.
        worker_parameter: The same on a worker.
    """

    lead: float
    order: float
    server: float
    worker: float
    server_parameter: float
    worker_parameter: float


def rank(parameters: int) -> None:
    """Runs on each of 5 ranks; rank 0 prints the prices."""
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    two, four = (core_times(world, servers, servers * TINY, 300) for servers in (2, 4))
    large = core_times(world, 2, parameters, 9)
    order = max(0.0, four[0] - two[0]) / 2
    per_parameter = (large[1] - two[1]) / (parameters / 2), (large[2] - two[2]) / parameters
    if world.rank == 0:
        print(json.dumps([two[0] - order, order, two[1], four[2] / 4, *per_parameter]))


class LargeSliceLinks(NetworkLinks):
    """Links on which every slice has `slice_bytes`; the hosts from `servers` on are those of workers."""

    def __init__(self, costs: Costs, servers: int, slice_bytes: int) -> None:
        super().__init__(costs)
        self.servers = servers
        self.slice_bytes = slice_bytes

    def carry(self, channel: tuple[Any, ...], here: int, there: int, nbytes: int, now: float) -> tuple[float, float]:
        is_slice = max(here, there) >= self.servers and nbytes > HEADER_BYTES
        return super().carry(channel, here, there, self.slice_bytes if is_slice else nbytes, now)


def forecast(arguments: argparse.Namespace, servers: int, prices: Prices) -> float:
    """The forecast updates per second."""
    each = arguments.parameters // servers

    def handling(peer: int, message: Tensor) -> float:
        header = Header.read(message.numpy().data)
        if header.kind is Kind.BLOB:
            return 0.0 if peer else prices.order
        size = each if header.has_payload else 0
        if peer >= servers:
            return (prices.worker + size * prices.worker_parameter) / 2
        return ((prices.server if peer else prices.lead) + size * prices.server_parameter) / 2

    class World(VirtualWorld):
        def _reset(self) -> None:
            super()._reset()
            self._links = LargeSliceLinks(self.costs, servers, 4 * each)

    bandwidth = arguments.gbit * 1e9 / 8
    costs = Costs(arguments.batch_seconds, JITTER, handling=handling, latency=LATENCY, bandwidth=bandwidth)
    world = World(servers + arguments.workers, costs=costs)
    steady = Steady(world, WARM_UP * arguments.workers, (WARM_UP + LEAST) * arguments.workers)
    given = {"num_servers": servers, "callbacks": [steady], "output": None}
    try:
        MPIManager(world, Batches(), Setting().algo(), MeanBuilder(servers * TINY), 1, None, None, **given).train()
    except Enough:
        return steady.rate
    raise AssertionError("the training ended before the forecast did")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=256)
    parser.add_argument("--servers", type=int, nargs="+", default=[1, 16, 64])
    parser.add_argument("--parameters", type=int, default=25 * 10**6)
    parser.add_argument("--batch-seconds", type=float, default=0.2)
    parser.add_argument("--gbit", type=float, default=100, help="Gbit/s of each rank's link, each way")
    parser.add_argument("--prices", type=json.loads, help="the list that an earlier run has printed")
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.rank:
        rank(arguments.rank)
        return
    measured = arguments.prices or [float(f"{price:.3g}") for price in ranks_of(__file__, 5, arguments.parameters)]
    prices = Prices(*measured)
    print(f"{prices}\n--prices '{json.dumps(measured)}'\n")
    print("| servers | updates/s | relative to workers that never wait |\n| --- | --- | --- |", flush=True)
    for servers in arguments.servers:
        rate = forecast(arguments, servers, prices)
        print(f"| {servers} | {rate:,.0f} | {rate * arguments.batch_seconds / arguments.workers:.2f} |", flush=True)


if __name__ == "__main__":
    main()
