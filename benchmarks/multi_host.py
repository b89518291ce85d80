"""Speed between hosts: `fit` and a custom loop with both MPIs, against DDP over gloo and its fp16 hook. Needs root.

python benchmarks/multi_host.py                                  # all tables
python benchmarks/multi_host.py --tables two --burst 256kb       # with links that take less of the processor
python benchmarks/multi_host.py --mpis mpich --programs DDP fit  # some of the figures
python benchmarks/multi_host.py --tables servers --jobs deep     # one of a table's jobs
python benchmarks/multi_host.py --tables servers --quick         # only checks that a table's programs run

two     Two hosts at 1 Gbit/s train the model of `helpers/transformer.py`, here with 76 MB, on 8 sequences each. A step
        takes about as long as its gradient needs on the link.
eight   Eight hosts at 100 Mbit/s train a perceptron of 4 MB, whose batches sleep for 10 ms.
servers Each host has a worker and a parameter server, and they train the models of `helpers/server_job.py`. DDP has
        a job of its own, with a rank on each host. A step is the time in which the workers together take as many
        batches as there are workers. A deep model's layers sleep in both passes, for 0.6 s in all. The program
        "default" names no mode: the first host also has the master, and the workers share DDP's global batch.
          shallow   eight hosts at 100 Mbit/s and at 1 Gbit/s; one layer of 4 MB, and batches that sleep for 0.1 s
          deep      four hosts at 500 Mbit/s; six layers, 24 MB
          deep-six  six hosts at 200 Mbit/s; three layers, 12 MB
          deep-one  three hosts at 1 Gbit/s, of which only the first has a server; six layers, 24 MB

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


class Job(NamedTuple):
    """The hosts, the rates of their links, and what they train.

    The table of servers has workloads of its own: a deep model if it has `deep_layers`, and else the shallow one.
    """

    hosts: int
    rates: list[str]
    programs: list[str]
    make_workload: Callable[[int, int], Workload] | None = None
    deep_layers: int = 0
    has_one_server: bool = False

    def describe(self, hosts: int) -> str:
        if self.make_workload:
            return str(hosts)
        model = f" and {self.deep_layers} layers" if self.deep_layers else ""
        return f"{hosts} with {'one server' if self.has_one_server else 'servers'}{model}"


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
WITH_MASTER = {"default": Program(server_job.train_by_default)}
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
PROGRAMS = WITHOUT_SERVERS | WITH_MASTER | WITH_SERVERS
_ONLY_TWO = ("custom loop", "custom loop, fp16", ALONE, "fit, local")
_ON_DEEP = ["DDP", "fit", *WITH_MASTER, *WITH_SERVERS]
JOBS = {
    "two": Job(2, ["1gbit"], [name for name in WITHOUT_SERVERS if "8 bits" not in name], make_transformer),
    "eight": Job(8, ["100mbit"], [name for name in WITHOUT_SERVERS if name not in _ONLY_TWO], make_perceptron),
    "shallow": Job(8, ["100mbit", "1gbit"], ["DDP", *WITH_SERVERS]),
    "deep": Job(4, ["500mbit"], _ON_DEEP, deep_layers=6),
    "deep-six": Job(6, ["200mbit"], _ON_DEEP, deep_layers=3),
    "deep-one": Job(3, ["1gbit"], ["DDP", "servers"], deep_layers=6, has_one_server=True),
}
TABLES = {"two": ["two"], "eight": ["eight"], "servers": ["shallow", "deep", "deep-six", "deep-one"]}


def time_median_step(program: Program, make_workload: Callable[[int, int], Workload], sizes: Sizes) -> float:
    """Train on all ranks; returns the seconds of the median step on the slowest rank."""
    comm = world_comm()
    timed = sizes.steps + program.period - 1
    model, data, loss = make_workload(sizes.layers, (UNTIMED_STEPS + timed + 1) * comm.size * BATCH)
    program.train(model, data, BATCH, loss)
    return max(comm.allgather(loss.median_seconds(timed, program.period)))


def time_all_batches(name: str, job: Job, sizes: Sizes) -> float:
    """Train a job of the table of servers; returns the seconds for as many batches as there are workers."""
    batches = BATCHES_PER_STEP * sizes.steps * sizes.hosts
    model, data, loss = server_job.make_classifier(sizes.width, batches, job.deep_layers)
    options = {}
    if name in WITH_SERVERS:
        options["n_servers"] = world_comm().size - sizes.hosts
    elif name == "DDP" and job.deep_layers:
        options["bucket_cap_mb"] = server_job.DEEP_BUCKET_MB
    PROGRAMS[name].train(model, data, server_job.BATCH, loss, **options)
    times = chain.from_iterable(world_comm().allgather(loss.times))
    return sizes.hosts * server_job.seconds_per_batch(times)


def run_rank(job: str, names: list[str], numbers: list[int], folder: str) -> None:
    """One process of a job; the first prints the seconds of each program's step. `numbers` are the `Sizes`."""
    comm = world_comm()
    keep_freed_memory()  # which nnlo would do only for the programs after its first
    sizes = Sizes(*numbers)
    results = {}
    for number, name in enumerate(names):
        if name.startswith("DDP"):
            dist.init_process_group("gloo", f"file://{folder}/{number}", rank=comm.rank, world_size=comm.size)
        if make_workload := JOBS[job].make_workload:
            results[name] = {"seconds": time_median_step(PROGRAMS[name], make_workload, sizes)}
        else:
            results[name] = {"seconds": time_all_batches(name, JOBS[job], sizes)}
        if name.startswith("DDP"):
            dist.destroy_process_group()
    if comm.rank == 0:
        print(json.dumps(results))


def run_round(
    job: str, mpi: str, hosts: Hosts, arguments: argparse.Namespace
) -> Iterator[tuple[str, dict[str, float]]]:
    """One round of a job: an mpirun with one rank on each host, and others that add a master or the servers."""
    chosen = {*arguments.programs, *(PROGRAMS[name].base for name in arguments.programs), "DDP"}
    sizes = Sizes(len(hosts.names), arguments.steps, arguments.layers, arguments.width)
    servers = 1 if JOBS[job].has_one_server else sizes.hosts
    for further_ranks, programs in ((0, WITHOUT_SERVERS), (1, WITH_MASTER), (servers, WITH_SERVERS)):
        names = [name for name in JOBS[job].programs if name in chosen and name in programs]
        if not names:
            continue
        with tempfile.TemporaryDirectory() as folder:
            program = [PYTHON, __file__, "--rank", json.dumps([job, names, sizes, folder])]
            command = hosts.mpirun(sizes.hosts + further_ranks, program, MPIS[mpi])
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
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS), help="only these jobs of the tables")
    parser.add_argument("--mpis", nargs="+", choices=MPIS, default=list(MPIS))
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    parser.add_argument("--burst", default=BURST, help="how much a link lets pass at once, in tc's notation")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--steps", type=int, default=6, help="how many steps of a program are timed")
    parser.add_argument("--layers", type=int, default=6)
    parser.add_argument("--width", type=int, default=1000, help="of the models in the table of servers")
    parser.add_argument("--hosts", type=int, help="another number of hosts than a job has")
    parser.add_argument("--out", type=Path, help="a JSON file for the results")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, tables=["two"], mpis=["mpich"], steps=1, layers=0, width=50, hosts=2)
    if arguments.rank:
        run_rank(*json.loads(arguments.rank))
        return
    if reason := missing(arguments.mpis):
        parser.error(reason)
    results = {}
    for name in (name for table in arguments.tables for name in TABLES[table] if name in arguments.jobs):
        job = JOBS[name]
        count = arguments.hosts or job.hosts
        has_servers = name in TABLES["servers"]
        with Hosts(count, slots=2 if has_servers else 1, in_turn=has_servers) as hosts:
            for rate, mpi in product(job.rates, arguments.mpis):
                hosts.limit(rate, arguments.burst)
                setting = f"{job.describe(count)}, {rate}, {mpi}"
                results[setting] = repeated(partial(run_round, name, mpi, hosts, arguments), arguments.rounds)
    print_table(results)
    if arguments.out:
        arguments.out.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
