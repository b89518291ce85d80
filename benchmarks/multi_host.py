"""Speed between hosts: `fit` and a custom loop with both MPIs, against DDP over gloo and its fp16 hook. Needs root.

python benchmarks/multi_host.py                                  # all tables
python benchmarks/multi_host.py --tables two --burst 256kb       # with links that take less of the processor
python benchmarks/multi_host.py --mpis mpich --programs DDP fit  # some of the figures
python benchmarks/multi_host.py --tables servers --quick         # only checks that a table's programs run

two     Two hosts at 1 Gbit/s train the model of `helpers/transformer.py`, here with 76 MB, on 8 sequences each. A step
        takes about as long as its gradient needs on the link.
eight   Eight hosts at 100 Mbit/s train a perceptron of 4 MB, whose batches sleep for 10 ms.
servers Eight hosts, at 100 Mbit/s and at 1 Gbit/s, each have a worker and a parameter server. They train the 4 MB of
        `helpers/server_job.py`, whose batches sleep for 0.1 s. DDP has a job of its own, with a rank on each host.
        A step is the time in which the workers together take as many batches as there are workers.

The programs take turns within one job for each MPI. A figure is the median step on the slowest rank, without the first
steps, and then the median of the rounds. The hosts are network namespaces (`helpers/hosts.py`). With bursts of 64 kB,
the kernel cuts and times each packet on the cores that train, which leaves little to gain by overlap.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, product
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
import torch.nn.functional as F
from helpers import server_job
from helpers.hosts import BURST, MPIS, Hosts, missing
from helpers.launch import PYTHON, figures
from helpers.paired import medians, repeated
from helpers.programs import UNTIMED_STEPS, TimedLoss, train_alone, train_by_ddp, train_by_fit, train_by_loop
from helpers.quick import parse_with_quick
from helpers.transformer import build_model, make_texts, token_loss
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.utils.data import TensorDataset

from nnlo.comm import world_comm
from nnlo.runtime.memory import keep_freed_memory

BATCH = 8
WORDS = 64
WIDTH = 416
SLEEP = 0.01
#: In the table of servers, a worker's batches for each of --steps: a slope needs more of them than a median.
BATCHES_PER_STEP = 5
ALONE = "no communication"

Workload = tuple[nn.Module, TensorDataset, TimedLoss]
Rounds = dict[str, list[dict[str, float]]]


class Program(NamedTuple):
    """A way to train, the program that it is compared with, and the steps from one exchange to the next."""

    train: Callable[..., None]
    base: str = "DDP"
    period: int = 1


class Table(NamedTuple):
    """The hosts, the rates of their links, and what they train. The table of servers has a workload of its own."""

    hosts: int
    rates: list[str]
    programs: list[str]
    make_workload: Callable[[int, int], Workload] | None = None


class Sizes(NamedTuple):
    """The flags that a rank needs."""

    hosts: int
    steps: int
    layers: int
    width: int


def make_transformer(layers: int, samples: int) -> Workload:
    return build_model(layers, WORDS), make_texts(samples, WORDS), TimedLoss(token_loss)


def make_perceptron(layers: int, samples: int) -> Workload:
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(layers)))
    return model, TensorDataset(*torch.randn(2, samples, WIDTH)), TimedLoss(F.mse_loss, SLEEP)


WITH_SERVERS = {
    "servers": Program(server_job.train_with_servers),
    "servers, pipeline": Program(partial(server_job.train_with_servers, pipeline=True)),
    "servers, synchronous": Program(partial(server_job.train_with_servers, synchronous=True)),
}
WITHOUT_SERVERS = {
    "fit": Program(train_by_fit),
    "custom loop": Program(train_by_loop),
    "DDP": Program(train_by_ddp),
    "fit, gloo": Program(partial(train_by_fit, collective_backend="torch")),
    "fit, fp16": Program(partial(train_by_fit, compress="fp16")),
    "DDP, fp16 hook": Program(partial(train_by_ddp, hook=fp16_compress_hook)),
    "custom loop, fp16": Program(partial(train_by_loop, compress="fp16")),
    ALONE: Program(train_alone),
    "fit, local": Program(partial(train_by_fit, mode="local", sync_every=4), ALONE, 4),
    "fit, 8 bits": Program(partial(train_by_fit, compress="bins:bits=8")),
    "fit, 8 bits, gloo": Program(partial(train_by_fit, compress="bins:bits=8", collective_backend="torch")),
}
PROGRAMS = WITHOUT_SERVERS | WITH_SERVERS
_ONLY_TWO = ("custom loop", "custom loop, fp16", ALONE, "fit, local")
TABLES = {
    "two": Table(2, ["1gbit"], [name for name in WITHOUT_SERVERS if "8 bits" not in name], make_transformer),
    "eight": Table(8, ["100mbit"], [name for name in WITHOUT_SERVERS if name not in _ONLY_TWO], make_perceptron),
    "servers": Table(8, ["100mbit", "1gbit"], ["DDP", *WITH_SERVERS]),
}


def time_median_step(program: Program, make_workload: Callable[[int, int], Workload], sizes: Sizes) -> float:
    """Train on all ranks; returns the seconds of the median step on the slowest rank."""
    comm = world_comm()
    timed = sizes.steps + program.period - 1
    model, data, loss = make_workload(sizes.layers, (UNTIMED_STEPS + timed + 1) * comm.size * BATCH)
    program.train(model, data, BATCH, loss)
    return max(comm.allgather(loss.median_seconds(timed, program.period)))


def time_all_batches(program: Program, sizes: Sizes) -> float:
    """Train the job of the table of servers; returns the seconds for as many batches as there are workers."""
    model, data, loss = server_job.make_classifier(sizes.width, BATCHES_PER_STEP * sizes.steps * sizes.hosts)
    program.train(model, data, server_job.BATCH, loss)
    times = chain.from_iterable(world_comm().allgather(loss.times))
    return sizes.hosts * server_job.seconds_per_batch(times)


def run_rank(table: str, names: list[str], numbers: list[int], folder: str) -> None:
    """One process of a job; the first prints the seconds of each program's step. `numbers` are the `Sizes`."""
    comm = world_comm()
    keep_freed_memory()  # which nnlo would do only for the programs after its first
    sizes = Sizes(*numbers)
    results = {}
    for number, name in enumerate(names):
        if name.startswith("DDP"):
            dist.init_process_group("gloo", f"file://{folder}/{number}", rank=comm.rank, world_size=comm.size)
        if make_workload := TABLES[table].make_workload:
            results[name] = {"seconds": time_median_step(PROGRAMS[name], make_workload, sizes)}
        else:
            results[name] = {"seconds": time_all_batches(PROGRAMS[name], sizes)}
        if name.startswith("DDP"):
            dist.destroy_process_group()
    if comm.rank == 0:
        print(json.dumps(results))


def run_jobs(
    table: str, mpi: str, hosts: Hosts, arguments: argparse.Namespace
) -> Iterator[tuple[str, dict[str, float]]]:
    """One round of a table: a job with one rank on each host, and one with two for the programs with servers."""
    chosen = {*arguments.programs, *(PROGRAMS[name].base for name in arguments.programs), "DDP"}
    sizes = Sizes(len(hosts.names), arguments.steps, arguments.layers, arguments.width)
    for ranks_per_host, programs in ((1, WITHOUT_SERVERS), (2, WITH_SERVERS)):
        names = [name for name in TABLES[table].programs if name in chosen and name in programs]
        if not names:
            continue
        with tempfile.TemporaryDirectory() as folder:
            program = [PYTHON, __file__, "--rank", json.dumps([table, names, sizes, folder])]
            command = hosts.mpirun(ranks_per_host * sizes.hosts, program, MPIS[mpi])
            yield from figures(command, GLOO_SOCKET_IFNAME="eth0").items()


def print_table(results: dict[str, Rounds]) -> None:
    print("\n| hosts, link and MPI | program | seconds for a step | speed | of |")
    print("| --- " * 5 + "|")
    for setting, rounds in results.items():
        seconds = {name: middle["seconds"] for name, middle in medians(rounds).items()}
        for name, own in seconds.items():
            base = PROGRAMS[name].base
            print(f"| {setting} | {name} | {own:.3f} | {seconds[base] / own:.2f} | {base} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tables", nargs="+", choices=TABLES, default=list(TABLES))
    parser.add_argument("--mpis", nargs="+", choices=MPIS, default=list(MPIS))
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    parser.add_argument("--burst", default=BURST, help="how much a link lets pass at once, in tc's notation")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--steps", type=int, default=6, help="how many steps of a program are timed")
    parser.add_argument("--layers", type=int, default=6)
    parser.add_argument("--width", type=int, default=1000, help="of the model in the table of servers")
    parser.add_argument("--hosts", type=int, help="another number of hosts than a table has")
    parser.add_argument("--out", type=Path, help="a JSON file for the results")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, tables=["two"], mpis=["mpich"], steps=1, layers=0, width=50, hosts=2)
    if arguments.rank:
        run_rank(*json.loads(arguments.rank))
        return
    if reason := missing(arguments.mpis):
        parser.error(reason)
    results = {}
    for name in arguments.tables:
        table = TABLES[name]
        count = arguments.hosts or table.hosts
        has_servers = name == "servers"
        with Hosts(count, slots=2 if has_servers else 1, in_turn=has_servers) as hosts:
            for rate, mpi in product(table.rates, arguments.mpis):
                hosts.limit(rate, arguments.burst)
                jobs = partial(run_jobs, name, mpi, hosts, arguments)
                setting = f"{count}{' with servers' if has_servers else ''}, {rate}, {mpi}"
                results[setting] = repeated(jobs, arguments.rounds)
    print_table(results)
    if arguments.out:
        arguments.out.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
