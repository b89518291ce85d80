"""Forecasts a large job with several parameter servers on the virtual clock, from the core times of real ranks.

    python benchmarks/studies/parameter_servers_forecast.py
    python benchmarks/studies/parameter_servers_forecast.py --workers 64 --servers 8 16 --gbit 25

Real ranks exchange a tiny model among 2 and 10 servers, and the large one among 10, through MPI. That gives each role's
core time for a message and for a parameter, without the time in which it waits and MPI moves the bytes. The virtual
clock then trains a tiny model, whose slices cost as much core time and time on the links as those of the large one.

Each rank has a core and a link of its own. The network cards move the bytes (RDMA), and a send lasts until it has
arrived. A server copies its slice for each step, since its last reply is still on its way. Each wait costs one look at
all that it is for.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
import timeit
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from helpers.launch import ranks_of
from helpers.quick import parse_with_quick
from helpers.scaling_forecast import JITTER, LEAST, WARM_UP, Enough, Steady
from helpers.scaling_ranks import Batches, Setting
from helpers.vector import Batches as CountedBatches
from parameter_servers import MeanBuilder
from torch import Tensor

from nnlo import MPIManager
from nnlo.comm.base import Effect, Transport, Waitable
from nnlo.comm.costs import Costs
from nnlo.comm.messages import Header, Kind
from nnlo.comm.mpi.progress import ProgressEngine
from nnlo.comm.trace import Mark, TimingTrace
from nnlo.comm.virtual import VirtualWorld
from nnlo.comm.virtual.scheduler import NetworkLinks, VirtualProcess, Wait
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.tensors.slices import first_share

#: The parameters in a slice of the tiny model.
TINY = 64
#: The numbers of real servers.
FEW, MANY = 2, 10
LATENCY = 2e-5
WAIT = ProgressEngine.wait


class CoreTimes:
    """The core time of this thread, less that of its waits, at the end of each span."""

    def __init__(self) -> None:
        self.ends: defaultdict[str, list[float]] = defaultdict(list)
        self.waiting = 0.0

    def wait(self, *arguments: Any) -> list[Waitable]:
        began = time.thread_time()
        ready = WAIT(*arguments)
        self.waiting += time.thread_time() - began
        return ready

    def add(self, name: str, began: Mark, *values: int) -> None:
        self.ends[name].append(time.thread_time() - self.waiting)

    def per_update(self) -> float:
        """On a server, from step to step; on a worker, from a gradient until it has the new weights."""
        if self.ends["step"]:
            return statistics.median(after - before for before, after in pairwise(self.ends["step"]))
        spans = zip(self.ends["compute"], self.ends["exchange"][1:], strict=False)
        return statistics.median(after - before for before, after in spans)


def core_times(world: Any, servers: int, parameters: int, updates: int) -> list[float]:
    """The seconds for an update on rank 0, on another server and on the only worker."""
    trace = CoreTimes()
    TimingTrace.add = trace.add
    ProgressEngine.wait = lambda *arguments: trace.wait(*arguments)
    comm = world.Split(world.rank <= servers, world.rank)
    if world.rank <= servers:
        given = {"num_servers": servers, "output": None, "transport": "mpi"}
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
        worker_parameter: The same on a worker, without its two copies of rank 0's slice.
        copy: That of copying a parameter.
        source: What a wait takes for each channel or send that it is for.
    """

    lead: float
    order: float
    server: float
    worker: float
    server_parameter: float
    worker_parameter: float
    copy: float
    source: float


async def price_of_source(transport: Transport) -> float:
    """The core time of a wait that ends at once, for each of many channels with a posted receive."""
    channels = [transport.channel(transport.id, tag, HEADER_BYTES) for tag in range(256)]
    for channel in channels:
        channel.post_recv()
    channels[0].send_header(Header(Kind.STOP))
    began = time.thread_time()
    for _ in range(1000):
        await transport.wait(channels)
    seconds = time.thread_time() - began
    for channel in channels[1:]:
        channel.send_header(Header(Kind.STOP))
        await transport.wait([channel])
    return seconds / 1000 / len(channels)


def rank(parameters: int) -> None:
    """Runs on every rank; rank 0 prints the prices."""
    from mpi4py import MPI

    from nnlo.comm.mpi.world import MpiWorld

    world = MPI.COMM_WORLD
    few, many = (core_times(world, servers, servers * TINY, 200) for servers in (FEW, MANY))
    large = core_times(world, MANY, parameters, 15)
    if world.rank == 0:
        first, each, *_ = slice_lengths(parameters, MANY)
        source = MpiWorld(MPI.COMM_SELF, transport="mpi").run(price_of_source)
        weights, spare = torch.ones(2, each)
        copy = statistics.median(timeit.repeat(lambda: spare.copy_(weights), timer=time.thread_time, number=1))
        order = max(0.0, many[0] - few[0]) / (MANY - FEW)
        on_worker = large[2] - many[2] - 2 * copy * first / each
        per_parameter = (large[1] - many[1]) / each, on_worker / parameters, copy / each
        print(json.dumps([few[0] - order, order, few[1], many[2] / MANY, *per_parameter, source]))


class LargeSliceLinks(NetworkLinks):
    """Links on which the slices have these numbers of parameters; the hosts of the servers come first."""

    def __init__(self, costs: Costs, lengths: Sequence[int]) -> None:
        super().__init__(costs)
        self.lengths = lengths

    def carry(self, channel: tuple[Any, ...], here: int, there: int, nbytes: int, now: float) -> tuple[float, float]:
        if max(here, there) >= len(self.lengths) and nbytes > HEADER_BYTES:
            nbytes = 4 * self.lengths[min(here, there)]
        _, arrived = super().carry(channel, here, there, nbytes, now)
        return arrived, arrived


def slice_lengths(parameters: int, servers: int) -> list[int]:
    first = round(parameters * first_share(servers))
    return [first, *[(parameters - first) // (servers - 1) for _ in range(1, servers)]]


def forecast(arguments: argparse.Namespace, servers: int, prices: Prices) -> float:
    """The forecast updates per second."""
    lengths = slice_lengths(arguments.parameters, servers)
    copied = 2 * prices.copy * lengths[0] if servers > 1 else 0.0
    on_worker = prices.worker + (copied + arguments.parameters * prices.worker_parameter) / servers
    on_server = prices.server_parameter + prices.copy

    def handling(peer: int, message: Tensor) -> float:
        header = Header.read(message.numpy().data)
        if header.kind is Kind.BLOB:
            return 0.0 if peer else prices.order
        if peer >= servers:
            return (on_worker if header.has_payload else prices.worker) / 2
        size = lengths[peer] if header.has_payload else 0
        return ((prices.server if peer else prices.lead) + size * on_server) / 2

    class World(VirtualWorld):
        def _reset(self) -> None:
            super()._reset()
            self._links = LargeSliceLinks(self.costs, lengths)

        def _begin_effect(self, process: VirtualProcess, effect: Effect[Any]) -> None:
            process.backlog.add(prices.source * len(effect.sources) if isinstance(effect, Wait) else 0.0)
            process.backlog.pay(partial(super()._begin_effect, process, effect))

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
    parser.add_argument("--servers", type=int, nargs="+", default=[1, 16, 128])
    parser.add_argument("--parameters", type=int, default=25 * 10**6)
    parser.add_argument("--batch-seconds", type=float, default=0.2)
    parser.add_argument("--gbit", type=float, default=100, help="Gbit/s of each rank's link, each way")
    parser.add_argument("--prices", type=json.loads, help="the list that an earlier run has printed")
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, workers=4, servers=[1, 2], parameters=100_000)
    if arguments.rank:
        rank(arguments.rank)
        return
    size = arguments.parameters
    measured = arguments.prices or [float(f"{price:.3g}") for price in ranks_of(__file__, MANY + 1, size)]
    prices = Prices(*measured)
    print(f"{prices}\n--prices '{json.dumps(measured)}'\n")
    print("| servers | updates/s | relative to workers that never wait |\n| --- | --- | --- |", flush=True)
    for servers in arguments.servers:
        rate = forecast(arguments, servers, prices)
        print(f"| {servers} | {rate:,.0f} | {rate * arguments.batch_seconds / arguments.workers:.2f} |", flush=True)


if __name__ == "__main__":
    main()
