"""Trainings to interrupt and resume, and the settings in which they must continue exactly."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

from torch import nn

from nnlo import Algo
from nnlo.comm.costs import Costs
from nnlo.comm.virtual import VirtualWorld
from tests.support.jobs import Rows, Run, labelled, train_here

SAMPLES, BATCH, EPOCHS = 104, 8, 2


def network() -> nn.Module:
    """Statistics and random choices are part of what goes on."""
    return nn.Sequential(nn.Linear(8, 12), nn.BatchNorm1d(12), nn.Dropout(0.3), nn.Linear(12, 4))


def learn(size: int, algo: Algo, epochs: int = EPOCHS, world: VirtualWorld | None = None, **options: Any) -> Run:
    world = world or VirtualWorld(size, costs=Costs(compute=1e-3))
    data, val = Rows(*labelled(SAMPLES), BATCH), Rows(*labelled(40, seed=1), BATCH)
    return train_here(world, data, algo, network, epochs=epochs, val=val, **options)


def sgd(**options: Any) -> dict[str, Any]:
    return {"optimizer": "sgd", "lr": 0.05, "momentum": 0.9, "fused": False, **options}


EXACT = {
    "one worker": (2, sgd()),
    "one worker, adam": (2, {"optimizer": "adam", "lr": 0.01}),
    "one worker, pipeline": (2, sgd(pipeline=True)),
    "one worker, tau": (2, sgd(sync_every=3)),
    "one worker, replies compressed": (2, sgd(compress_down="topk:ratio=0.2")),
    "one worker, compressed": (2, sgd(compress="topk:ratio=0.2")),
    "one worker, easgd": (2, {"mode": "easgd", "sync_every": 4, "worker_optimizer": "adam"}),
    "one worker, gem": (2, {"mode": "gem"}),
    "one worker, gem, tau": (2, {"mode": "gem", "sync_every": 2, "gem_variant": "code"}),
    "one worker, late": (2, sgd(delay_compensation=0.1)),
    "one worker, adam, on one host": (2, {"optimizer": "adam", "lr": 0.01}),
    "one worker, easgd, on one host": (2, {"mode": "easgd", "elastic_order": "before", "sync_every": 2}),
    "one worker, gem, on one host": (2, {"mode": "gem"}),
    "one worker, dana": (2, sgd(mode="dana")),
    "one worker, dana, on one host": (2, sgd(mode="dana", sync_every=2)),
    "synchronous": (4, sgd(synchronous=True)),
    "synchronous, qsgd": (4, sgd(synchronous=True, compress="qsgd")),
    "synchronous, easgd": (4, {"mode": "easgd", "synchronous": True, "sync_every": 2, "elastic_momentum": 0.9}),
    "synchronous, easgd, before": (4, {"mode": "easgd", "synchronous": True, "elastic_order": "before"}),
    "synchronous, easgd, compressed": (4, {"mode": "easgd", "synchronous": True, "compress": "topk:ratio=0.3"}),
    "sign": (4, {"mode": "sign"}),
    "vote": (4, {"mode": "vote", "rand_zero": True}),
    "vote, collective": (4, {"mode": "vote", "exchange": "collective", "count_usages": True}),
    "synchronous, pipeline": (4, sgd(synchronous=True, pipeline=True)),
    "allreduce": (4, sgd(mode="allreduce")),
    "allreduce, tau": (4, {"mode": "allreduce", "optimizer": "adam", "sync_every": 2}),
    "allreduce, powersgd": (4, sgd(mode="allreduce", compress="powersgd")),
    "allreduce, topk": (4, sgd(mode="allreduce", compress="topk:ratio=0.2")),
    "local": (4, {"mode": "local", "sync_every": 2, "worker_optimizer": "adam", "outer_momentum": 0.5}),
    "post-local": (4, {"mode": "local", "sync_every": 2, "post_local_from": 1}),
}


def algo_of(options: dict[str, Any]) -> Algo:
    return Algo(**{"optimizer": "sgd", "scale": "off", **options})


def kept_in(folder: Path) -> list[Path]:
    return sorted(path for path in folder.iterdir() if path.is_dir())


def same_figures(one: dict[str, Any], other: dict[str, Any]) -> bool:
    """Whether all epochs have the same figures, but for times."""
    names = ("epoch", "samples", "updates", "loss", "acc", "val_loss", "val_acc", "lr")

    def figures(history: dict[str, Any]) -> list[list[Any]]:
        return [[repr(entry.get(name, math.nan)) for name in names] for entry in history["epochs"]]

    assert figures(one) == figures(other)
    assert [v["val_loss"] for v in one["validations"]] == [v["val_loss"] for v in other["validations"]]
    return True


def repeatable() -> dict[str, Any]:
    """What a job over ranks trains, too."""
    return {"data": Rows(*labelled(SAMPLES), BATCH), "algo": algo_of(sgd()), "make": network, "epochs": 4, "seed": 5}
