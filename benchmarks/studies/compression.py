"""What compression and infrequent exchanges gain on a slow network: a master and two workers, each on its own host.

    python benchmarks/studies/compression.py --rounds 5 --out .
    python benchmarks/studies/compression.py --parts mlp --rates 100mbit --only "sign votes, 1 bit"

The hosts are network namespaces (`helpers/hosts.py`) whose links are limited to each of the rates in turn, so all
messages between ranks cross a limited link. Needs Linux and root.

mlp: one epoch of a network with 10 million parameters on 1,600 random samples. An exchange is the time between the end
of a worker's gradient and the start of its next one, from the timeline: encoding, sending, the master's step, decoding.
Workers exchange after every batch, except with DiLoCo. The epoch is timed from the start of the first gradient to the
last reply, without start-up and the initial weights.

mnist: the small convolutional network, without dropout, trained on MNIST until it reaches a validation accuracy of 97
%, for at most three epochs with four validations each. The time is that of the training clock when the validated
weights were reached.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from helpers.compression_report import BASE, Everything, draw, table
from helpers.hosts import Hosts, missing
from helpers.launch import LONGEST, PYTHON, said
from helpers.paired import repeated
from helpers.quick import parse_with_quick
from helpers.workloads import WORKLOADS, Workload

from nnlo.cli.command import run
from nnlo.data.prepare import prepare
from nnlo.drivers import TrainingDriver

RANKS = 3
SOURCE = Path(__file__).parents[3] / "shared" / "data" / "mnist"
TARGET = 0.97
QUESTION = 1000
"""Messages of up to this many bytes are not updates."""

MLP = replace(WORKLOADS["mlp"], samples=1_600)
QUICK_MLP = replace(MLP, params={"hidden": 32})
MNIST = f"--model mnist --model-params dropout=0 --epochs 3 --validate-every 150 --target-metric val_acc,>=,{TARGET}"
SGD = "--optimizer sgd --lr 0.01"
DOWNPOUR = f"--mode downpour {SGD}"
DILOCO = "--mode local --worker-optimizer adamw --outer-lr 0.7 --outer-momentum 0.9 --nesterov-outer --sync-every"

#: Flags of `TrainingDriver`; where the mode allows it, all use the same plain SGD.
EXCHANGES = {
    BASE: DOWNPOUR,
    "dense, --pipeline": f"{DOWNPOUR} --pipeline",
    "dense, --synchronous": f"{DOWNPOUR} --synchronous",
    "dense, allreduce": f"--mode allreduce {SGD}",
    "fp16, both ways": f"{DOWNPOUR} --compress fp16 --compress-down fp16",
    "topk 1 %, both ways": f"{DOWNPOUR} --compress topk:ratio=0.01 --compress-down topk:ratio=0.01",
    "sign codec, both ways": f"{DOWNPOUR} --compress sign --compress-down sign",
    "sign votes, 1 bit": "--mode sign --zero plus",
    "sign votes, 1 bit, among workers": "--mode sign --zero plus --exchange collective",
    "sign votes, 2 bits": "--mode sign",
    "binned votes, 3 bits": "--mode vote --rand-zero",
    "powersgd, allreduce": f"--mode allreduce --compress powersgd {SGD}",
    "DiLoCo, every 4 batches": f"{DILOCO} 4",
}
#: The same for MNIST, with the model's default, Adam, unless they set another optimizer.
TRAININGS = {
    BASE: "--mode downpour",
    "dense, allreduce": "--mode allreduce",
    "fp16, both ways": "--mode downpour --compress fp16 --compress-down fp16",
    "topk 1 %, both ways": "--mode downpour --compress topk:ratio=0.01 --compress-down topk:ratio=0.01",
    "sign codec, both ways": "--mode downpour --compress sign --compress-down sign",
    "sign votes, 1 bit": "--mode sign --zero plus --vote-momentum 0.9",
    "binned votes, 3 bits": "--mode vote --rand-zero",
    "powersgd, allreduce": "--mode allreduce --compress powersgd",
    "DiLoCo, every 16 batches": f"{DILOCO} 16",
}


@dataclass(frozen=True)
class BenchmarkPart:
    """The flags of all its trainings, those of each contender, and what takes results from the files of one."""

    common: list[str]
    contenders: dict[str, str]
    figures: Callable[[Path], dict[str, float]]


def one_round(hosts: Hosts, part: BenchmarkPart, names: list[str]) -> list[tuple[str, dict[str, float]]]:
    """The results of these contenders. They train one after another in one job, which imports torch only once."""
    with tempfile.TemporaryDirectory() as folder:
        folders = {name: Path(folder, str(place)) for place, name in enumerate(names)}
        files = ["--trial-name", "run", "--no-save-model", "--output"]
        lines = [[*files, str(folders[name]), *part.common, *part.contenders[name].split()] for name in names]
        said(hosts.mpirun(RANKS, [PYTHON, __file__, "--rank", json.dumps(lines)]), LONGEST * len(names))
        return [(name, part.figures(folders[name])) for name in names]


def rank(lines: list[list[str]]) -> None:
    for flags in lines:
        TrainingDriver.train(flags)


def exchange(folder: Path) -> dict[str, float]:
    return timed(json.loads((folder / "mlp_run_timeline.json").read_text())["traceEvents"])


def timed(events: list[dict[str, Any]]) -> dict[str, float]:
    """The median time of an exchange and the time of the epoch, in seconds, and the size of an update in megabytes."""
    gradients = [event for event in events if event["name"] == "compute"]
    updates = [event for event in events if event["name"] == "exchange" and event["args"]["bytes"] > QUESTION]
    workers = {event["pid"] for event in gradients}
    each = [gap for rank in workers for gap in gaps([one for one in gradients + updates if one["pid"] == rank])]
    epoch = max(map(end, updates)) - min(event["ts"] for event in gradients)
    size = statistics.median(event["args"]["bytes"] for event in updates)
    return {"exchange": 1e-6 * statistics.median(each), "epoch": 1e-6 * epoch, "megabytes": 1e-6 * size}


def gaps(events: list[dict[str, Any]]) -> list[float]:
    """The times between consecutive gradients of one worker with an update in between, from its `events`."""
    found = sorted(events, key=lambda event: float(event["ts"]))
    steps = zip(pairwise(found), found[2:], strict=False)
    return [
        after["ts"] - end(before)
        for (before, between), after in steps
        if [one["name"] for one in (before, between, after)] == ["compute", "exchange", "compute"]
    ]


def end(event: dict[str, Any]) -> float:
    return float(event["ts"] + event["dur"])


def training(folder: Path) -> dict[str, float]:
    return reached(json.loads((folder / "mnist_run_history.json").read_text())["validations"])


def reached(validations: list[dict[str, float]]) -> dict[str, float]:
    """The time at which the target was reached (inf if it was not), and the time per epoch, in seconds."""
    when = (one["seconds"] for one in validations if one["val_acc"] >= TARGET)
    last = validations[-1]
    return {"target": next(when, math.inf), "epoch": last["seconds"] / last["epoch"]}


def parts(wanted: list[str], source: Path, folder: Path, mlp: Workload) -> Iterator[tuple[str, BenchmarkPart]]:
    """Each part with its name; writes the data to `folder`."""
    if "mlp" in wanted:
        flags = ["--train-data", str(mlp.write(folder)), "--timeline", "--epochs", "1", *mlp.flags]
        yield "mlp", BenchmarkPart(flags, EXCHANGES, exchange)
    if "mnist" in wanted and not source.is_dir():
        print(f"no mnist: --source {source} is no folder")
    elif "mnist" in wanted:
        lists = prepare("mnist", folder, source)
        flags = ["--train-data", str(lists.train_list), "--val-data", str(lists.test_list), *MNIST.split()]
        yield "mnist", BenchmarkPart(flags, TRAININGS, training)


def measure(arguments: argparse.Namespace, hosts: Hosts, folder: Path) -> None:
    everything: Everything = {}
    mlp = QUICK_MLP if arguments.quick else MLP
    for name, part in list(parts(arguments.parts, arguments.source, folder, mlp)):
        everything[name] = {}
        chosen = [one for one in part.contenders if not arguments.only or one in (*arguments.only, BASE)]
        for rate in arguments.rates:
            hosts.limit(rate)
            print(f"\n{name}, {rate}", flush=True)
            everything[name][rate] = repeated(partial(one_round, hosts, part, chosen), arguments.rounds)
            if arguments.out is not None:
                (arguments.out / "bandwidth.json").write_text(json.dumps(everything, indent=1))
                draw(everything, arguments.out / "bandwidth.png")
    for name, by_rate in everything.items():
        print(f"\n{name}\n\n{table(name, by_rate)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--rates", nargs="+", default=["100mbit", "1gbit"], help="of each host's link, as tc says it")
    parser.add_argument("--parts", nargs="+", choices=("mlp", "mnist"), default=["mlp", "mnist"])
    names = list({**EXCHANGES, **TRAININGS})
    parser.add_argument("--only", nargs="+", default=[], choices=names, metavar="NAME", help=f"beside {BASE}")
    parser.add_argument("--source", type=Path, default=SOURCE, help="folder of MNIST's IDX files")
    parser.add_argument("--out", type=Path, help="folder for bandwidth.json and bandwidth.png")
    parser.add_argument("--rank", type=json.loads, help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, rounds=1, rates=["1gbit"], parts=["mlp"])
    if arguments.rank:
        run(TrainingDriver.PROG, partial(rank, arguments.rank))
    if reason := missing():
        sys.exit(reason)
    with tempfile.TemporaryDirectory() as folder, Hosts(RANKS) as hosts:
        measure(arguments, hosts, Path(folder))


if __name__ == "__main__":
    main()
