"""Random faults in short trainings on the virtual clock: each training must end and count every sample.

    python benchmarks/studies/simulated_faults.py --count 2000

Up to all but one of the workers die or hang at random moments; messages, computations and the detection of a death take
random times. A schedule depends only on its number, so `--first 1234 --count 1` repeats one that failed.
"""

from __future__ import annotations

import argparse
import logging
import random
import sys
import time
from collections import Counter
from typing import Any

import numpy as np
import torch
from helpers.quick import parse_with_quick
from torch import nn

from nnlo import Algo, Data, ModelBuilder, MPIManager
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld

SAMPLES, BATCH, EPOCHS = 96, 8, 3
#: Virtual seconds: what a worker may take for a batch, and how long a hanging one takes.
STALL, HANGS = 5.0, 1e4
SGD = {"optimizer": "sgd", "lr": 0.1}
SERVER: dict[str, dict[str, Any]] = {
    "downpour": SGD,
    "downpour --synchronous": {**SGD, "synchronous": True},
    "downpour --pipeline": {**SGD, "pipeline": True},
    "downpour --backup-workers 1": {**SGD, "synchronous": True, "backup_workers": 1},
    "downpour --compress topk": {**SGD, "compress": "topk:ratio=0.5"},
    "downpour --sync-every 3": {**SGD, "sync_every": 3},
    "easgd": {"mode": "easgd", "elastic_lr": 0.01},
    "easgd --synchronous": {"mode": "easgd", "elastic_lr": 0.01, "synchronous": True},
    "gem": {"mode": "gem"},
    "sign": {"optimizer": "sgd", "lr": 0.01, "mode": "sign"},
    "vote": {"optimizer": "sgd", "lr": 0.01, "mode": "vote", "sync_every": 2},
}
#: Modes in which a hanging worker cannot be told from those that wait for it.
OTHERS: dict[str, dict[str, Any]] = {
    "allreduce": {**SGD, "mode": "allreduce"},
    "allreduce --compress topk": {**SGD, "mode": "allreduce", "compress": "topk:ratio=0.5"},
    "local": {"mode": "local", "sync_every": 2},
    "vote --exchange collective": {"optimizer": "sgd", "lr": 0.01, "mode": "vote", "exchange": "collective"},
}
SHARDED = "--n-servers 3"
SERVER |= {f"{mode} {SHARDED}": options for mode, options in SERVER.items()}
MODES = SERVER | OTHERS


class Samples(Data):
    def load_data(self, file: str) -> tuple[np.ndarray[Any, Any], np.ndarray[Any, Any]]:
        return np.arange(SAMPLES, dtype="float64")[:, None], np.full((SAMPLES, 1), -1000.0)


class Weights(nn.Module):
    """Output n is w[n] for sample n, so a weight that is still 0 shows that its sample was never trained on."""

    def __init__(self) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.zeros(SAMPLES, dtype=torch.float64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.w[x[:, 0].long()].unsqueeze(1)


class Builder(ModelBuilder):
    def build_model(self) -> nn.Module:
        return Weights()


def count_servers(mode: str) -> int:
    return 3 if SHARDED in mode else 1


def schedule(number: int) -> tuple[str, VirtualWorld, int, set[int]]:
    """The mode, the ranks with their faults, the number of masters, and the ranks that may be lost."""
    chance = random.Random(number)
    mode = list(MODES)[number % len(MODES)]
    servers = count_servers(mode)
    masters = 3 if mode in SERVER and servers == 1 and "--backup" not in mode and chance.random() < 0.25 else 1
    size = 7 if masters > 1 else servers + chance.randint(2, 8)
    workers = [rank for rank in range(servers, size) if masters == 1 or rank not in (1, 4)]
    faults = []
    for rank in chance.sample(workers, chance.randint(1, len(workers) - 1)):
        hangs = mode in SERVER and masters == 1 and chance.random() < 0.3
        kind, seconds = (
            (FaultKind.STALL, HANGS) if hangs else (FaultKind.DIE, chance.choice((0.0, chance.random() / 50)))
        )
        faults.append(Fault(rank, chance.randint(0, 12), kind, seconds))
    costs = Costs(
        compute=1e-3, jitter=chance.random(), latency=chance.choice((1e-6, 1e-3)), spread=chance.choice((0.0, 3e-3)),
        notice=chance.choice((1e-5, 0.01, 0.3)), bandwidth=chance.choice((1e5, 1e9)),
    )  # fmt: skip
    return mode, VirtualWorld(size, costs=costs, faults=faults, seed=number), masters, {one.peer for one in faults}


def run_with_faults(number: int) -> tuple[str, int, str | None]:
    """The mode, the number of lost workers, and what is wrong; None if nothing is."""
    mode, world, masters, struck = schedule(number)
    algo = Algo(**{"mode": "downpour", "optimizer": None, "loss": "mae", "metrics": (), "scale": "off", **MODES[mode]})
    given = {"num_masters": masters, "num_servers": count_servers(mode), "stall_timeout": STALL, "output": None}
    manager = MPIManager(world, Samples(BATCH), algo, Builder(), EPOCHS, ["all"], None, **given)
    try:
        history = manager.train()
    except Exception as error:
        return mode, 0, f"{type(error).__name__}: {error}"
    assert history is not None and manager.model is not None
    lost, samples = {one["rank"] for one in history["lost"]}, history["epochs"][-1]["samples"]
    if samples != EPOCHS * SAMPLES:
        return mode, len(lost), f"{samples} samples in the stead of {EPOCHS * SAMPLES}"
    missing = int((manager.model.state_dict()["w"] == 0).sum())
    # With several servers, the last asynchronous update of a lost worker may reach only some of them.
    partial = len(lost) * BATCH * algo.algorithm.sync_every if SHARDED in mode and not algo.algorithm.synchronous else 0
    if missing > partial and "--backup" not in mode:  # which discards late gradients
        return mode, len(lost), f"{missing} samples were not trained on"
    return mode, len(lost), f"lost, but not struck: {sorted(lost - struck)}" if lost - struck else None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=1000, help="trainings")
    parser.add_argument("--first", type=int, default=0, help="number of the first schedule")
    parser.add_argument("--seconds", type=float, default=float("inf"), help="begin no more after so long")
    arguments = parse_with_quick(parser, count=len(MODES))
    logging.getLogger("nnlo").setLevel(logging.ERROR)
    until, done, lost, faults = time.monotonic() + arguments.seconds, Counter[str](), 0, 0
    for number in range(arguments.first, arguments.first + arguments.count):
        if time.monotonic() > until:
            break
        mode, gone, fault = run_with_faults(number)
        done[mode], lost, faults = done[mode] + 1, lost + gone, faults + (fault is not None)
        if fault:
            print(f"schedule {number}, {mode}: {fault}", flush=True)
    print(f"{done.total()} trainings in {len(done)} modes, {lost} workers lost, {faults} faults")
    sys.exit(faults > 0)


if __name__ == "__main__":
    main()
