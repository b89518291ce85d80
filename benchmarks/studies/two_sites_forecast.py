"""Forecasts how fast training is over a slow link between two sites, by mode, codec and frequency of exchanges.

    python benchmarks/studies/two_sites_forecast.py  # 25 million parameters, two sites at 1 Gbit/s
    python benchmarks/studies/two_sites_forecast.py --workers 32 --batch-seconds 0.3 --latency 0.02

Each site is one host of the virtual clock with a core for every rank. Messages between the sites queue on the link;
others travel at `--inside`. To save time, a model of a thousandth of the size runs over links with a thousandth of the
bandwidth, which takes the same virtual time. Rank 0 is on the first site. Apart from computing batches, ranks only need
time for the bytes that they send and receive.
"""

from __future__ import annotations

import argparse
from typing import Any

import torch
from helpers.quick import parse_with_quick
from helpers.scaling_forecast import Enough, Steady
from helpers.scaling_ranks import Batches
from helpers.vector import Builder

from nnlo import Algo, MPIManager
from nnlo.comm.costs import Costs, Host
from nnlo.comm.virtual import VirtualWorld

SCALE = 1000
#: Seconds per byte sent or received; a master needs 0.8 ms for an update of a million parameters and its reply.
TOUCHING = 1e-10
COUNTED = 3
"""Exchanges per worker that are timed, after the same number of others."""

TOPK = "topk:ratio=0.01"
WAYS: dict[str, dict[str, Any]] = {
    "--mode downpour": {},
    f"--compress {TOPK} --compress-down {TOPK}": {"compress": TOPK, "compress_down": TOPK},
    "--sync-every 16": {"sync_every": 16},
    f"--sync-every 16 --compress {TOPK} --compress-down {TOPK}": {
        "sync_every": 16, "compress": TOPK, "compress_down": TOPK,
    },
    "--n-masters 3 --synchronous": {"synchronous": True, "masters": 3},
    "--n-masters 3 --synchronous --sync-every 16": {"synchronous": True, "masters": 3, "sync_every": 16},
    "--mode allreduce": {"mode": "allreduce"},
    "--mode local --sync-every 16": {"mode": "local", "sync_every": 16},
    "--mode local --sync-every 64": {"mode": "local", "sync_every": 64},
}  # fmt: skip


def forecast(given: argparse.Namespace, options: dict[str, Any]) -> float:
    """Batches a second of all workers together."""
    masters, rest = options.get("masters", 1), {name: one for name, one in options.items() if name != "masters"}
    local, turn = rest.get("mode") == "local", given.workers * rest.get("sync_every", 1)
    size, here = given.workers + masters, given.workers // 2 + masters // 2 + 1
    costs = Costs(
        compute=given.batch_seconds,
        jitter=0.1,
        touching=TOUCHING * SCALE,
        latency=given.latency,
        bandwidth=given.link / 8 / SCALE,
        local_bandwidth=given.inside / 8 / SCALE,
    )
    hosts = [Host(tuple(range(here)), here), Host(tuple(range(here, size)), size - here)]
    world = VirtualWorld(size, hosts=hosts, costs=costs)
    steady = Steady(world, COUNTED * turn, 2 * COUNTED * turn)
    rest = {"mode": "downpour", **rest}
    algo = Algo(
        None if local else "sgd", loss="mse", metrics=(), **({"scale": "off"} if local else {"lr": 0.01}), **rest
    )
    try:
        manager = MPIManager(
            world, Batches(), algo, Builder(given.parameters // SCALE), 1, None, None, masters,
            output=None, callbacks=[steady],
        )  # fmt: skip
        manager.train()
    except Enough:
        return steady.rate
    raise AssertionError("the training ended before the forecast did")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parameters", type=int, default=25_000_000)
    parser.add_argument("--workers", type=int, default=16, help="in all, half of them on each site")
    parser.add_argument("--batch-seconds", type=float, default=0.1, help="of a worker for a batch")
    parser.add_argument("--link", type=float, default=1e9, help="bits a second between the sites")
    parser.add_argument("--latency", type=float, default=0.01, help="seconds between the sites")
    parser.add_argument("--inside", type=float, default=1e11, help="bits a second within a site")
    parser.add_argument("--only", default="", help="options with these words alone")
    return parse_with_quick(parser, parameters=100_000, workers=2)


def main() -> None:
    torch.set_num_threads(1)
    given = arguments()
    ideal = given.workers / given.batch_seconds
    print("| options | batches/s | of workers that never wait |\n| --- | --- | --- |")
    for name, options in WAYS.items():
        if given.only not in name:
            continue
        rate = forecast(given, options)
        print(f"| `{name}` | {rate:.3g} | {100 * rate / ideal:.0f} % |", flush=True)


if __name__ == "__main__":
    main()
