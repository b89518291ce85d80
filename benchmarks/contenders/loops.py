"""Plain torch training loops, one a process, side by side, which may meet after every step.

python benchmarks/contenders/loops.py mnist LIST --count 2 --barrier FOLDER
"""

from __future__ import annotations

import argparse
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
from torch import nn
from turns import Counter
from workloads import WORKLOADS, Workload, in_memory


class Meeting:
    """Where two processes wait for one another, asleep; a process alone waits for nobody."""

    def __init__(self, end: socket.socket | None) -> None:
        self._end = end

    def __call__(self) -> None:
        if self._end is not None:
            self._end.send(b"x")
            self._end.recv(1)


def shuffled(samples: int, batch: int) -> Iterator[torch.Tensor]:
    """The rows of each batch, epoch after epoch."""
    while True:
        yield from torch.randperm(samples).split(batch)


def train(
    workload: Workload,
    model: nn.Module,
    x: torch.Tensor,
    y: torch.Tensor,
    counter: Counter,
    meet: Meeting | None = None,
) -> None:
    """Train without end."""
    optimizer = workload.build_optimizer(model.parameters())
    for rows in shuffled(len(x), workload.batch):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
        optimizer.step()
        counter.add(len(rows))
        if meet:
            meet()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workload", choices=WORKLOADS)
    parser.add_argument("list", type=Path)
    parser.add_argument("--count", type=int, default=1, choices=(1, 2))
    parser.add_argument("--threads", type=int, default=1, help="of each loop")
    parser.add_argument("--barrier", action="store_true", help="meet after every step")
    parser.add_argument("folder", type=Path, help="of the counters")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    x, y = in_memory(arguments.list)
    ends: tuple[socket.socket | None, ...] = socket.socketpair() if arguments.count == 2 else (None, None)
    place = int(arguments.count == 2 and os.fork() == 0)
    torch.set_num_threads(arguments.threads)
    mine = slice(place, None, arguments.count)
    workload = WORKLOADS[arguments.workload]
    meet = Meeting(ends[place]) if arguments.barrier else None
    train(workload, workload.build(), x[mine].contiguous(), y[mine].contiguous(), Counter(arguments.folder), meet)


if __name__ == "__main__":
    main()
