"""Samples per second on real ranks, of which one is slow: asynchronous Downpour against DistributedDataParallel.

    python benchmarks/studies/async_straggler_speed.py --rounds 3

The batches of a small perceptron sleep, so that few cores are enough for all workers. The time runs from the first
batch of any worker to the end of the last.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
import time
from functools import partial

import torch
from helpers.launch import ranks_of
from helpers.paired import interleaved, medians, ratios
from helpers.quick import parse_with_quick
from helpers.scaling_report import table
from torch import Tensor, nn

WORKERS = 8
SLOWNESS = 4
BATCH = 32
EPOCHS = 2
DDP = "DDP"
#: When each batch of this rank has begun and ended, on the clock that all processes share.
TIMES: list[float] = []


class Sleeping(nn.Module):
    """A perceptron whose batches take so many seconds."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 10))
        self.seconds = seconds

    def forward(self, x: Tensor) -> Tensor:
        if len(x) == BATCH:  # else the model is only tried
            TIMES.append(time.monotonic())
            time.sleep(self.seconds)
            TIMES.append(time.monotonic())
        return self.layers(x)


def train_with_ddp(model: nn.Module, x: Tensor, y: Tensor, rank: int, meeting: str) -> None:
    torch.distributed.init_process_group("gloo", init_method=f"file://{meeting}", rank=rank, world_size=WORKERS)
    wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.Adam(wrapped.parameters())
    batches = list(zip(x[rank::WORKERS].split(BATCH), y[rank::WORKERS].split(BATCH), strict=True))
    torch.distributed.barrier()
    for features, labels in batches * EPOCHS:
        optimizer.zero_grad()
        nn.functional.cross_entropy(wrapped(features), labels).backward()
        optimizer.step()


def run_rank(contender: str, seconds: float, batches: int, meeting: str) -> None:
    """Train as DDP or with this transport of nnlo; rank 0 prints the samples per second."""
    from mpi4py import MPI

    import nnlo

    comm = MPI.COMM_WORLD
    torch.manual_seed(0)
    x = torch.randn(batches * BATCH, 32)
    y = (x @ torch.randn(32, 10)).argmax(1)
    model = Sleeping(seconds * SLOWNESS if comm.rank == comm.size - 1 else seconds)
    if contender == DDP:
        train_with_ddp(model, x, y, comm.rank, meeting)
    else:
        nnlo.fit(model, (x, y), mode="downpour", batch=BATCH, epochs=EPOCHS, transport=contender, verbose=False)
    if gathered := comm.gather(TIMES):
        times = [moment for of_rank in gathered for moment in of_rank]
        print(json.dumps({"rate": EPOCHS * len(x) / (max(times) - min(times))}))
    if contender == DDP:  # right after a step, with the wrapper still alive, this sometimes hangs
        comm.Barrier()
        torch.distributed.destroy_process_group()


def launch(contender: str, seconds: float, batches: int) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as folder:
        return ranks_of(__file__, WORKERS + (contender != DDP), contender, seconds, batches, f"{folder}/meeting")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=0.08, help="of a batch on the fast workers")
    parser.add_argument("--batches", type=int, default=400, help="in an epoch")
    parser.add_argument("--rank", nargs=4, help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, rounds=1, seconds=0.002, batches=16)
    if arguments.rank:
        contender, seconds, batches, meeting = arguments.rank
        run_rank(contender, float(seconds), int(batches), meeting)
        return
    names = {DDP: DDP, "nnlo, in shared memory": "auto", "nnlo, by MPI messages": "mpi"}
    contenders = {
        name: partial(launch, contender, arguments.seconds, arguments.batches) for name, contender in names.items()
    }
    found = interleaved(contenders, arguments.rounds)
    rows = [
        [name, f"{middle['rate']:.0f}", f"{statistics.median(ratios(found, name, DDP, 'rate')):.2f}"]
        for name, middle in medians(found).items()
    ]
    limit = (SLOWNESS * (WORKERS - 1) + 1) / WORKERS
    print(
        table([f"{WORKERS} workers, one {SLOWNESS} times as slow", "samples/s", f"times DDP (limit {limit:.2f})"], rows)
    )


if __name__ == "__main__":
    main()
