"""Finds out, from the first batch that a script fetches, whether a stream yields only the share of its worker."""

from __future__ import annotations

import json
import mmap
import time
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import numpy as np
import torch.distributed as dist

from nnlo.runtime.worker_info import WorkerContext, WorkerInfo

_POLL_SECONDS = 0.01


class LocatedStream(Iterator[Any]):
    """The batches of a stream whose dataset may call `get_worker_info`, here or in a forked loader process.

    Args:
        batches: The stream, which starts its processes with the first batch.
        info: The answer for the first batch.

    Attributes:
        step_batches: The batches after which the step in the answer goes up.
    """

    def __init__(self, batches: Iterator[Any], info: WorkerInfo, step_batches: int) -> None:
        self._batches = batches
        self._info = info
        self._numbers = count()
        self._asked = mmap.mmap(-1, 1)  # which forks share
        self.step_batches = step_batches

    @property
    def was_asked(self) -> bool:
        """Whether the dataset has called `get_worker_info`."""
        return bool(self._asked[0])

    def _answer(self, number: int) -> WorkerInfo:
        self._asked[0] = 1
        return self._info._replace(step=self._info.step + number // self.step_batches)

    def __next__(self) -> Any:
        with WorkerContext(self._answer, next(self._numbers)):
            return next(self._batches)

    def close(self) -> None:
        """Drop the stream, which ends its processes."""
        self._batches = iter(())


def depends_on_worker(read_first: Callable[[int], Any]) -> bool:
    """Whether the fingerprint of the first batch, by the worker's number, depends on that and is repeatable."""
    first = read_first(0)
    second = read_first(1)
    if second == first or read_first(0) != first:
        return False
    # A list that is shuffled in place may alternate between two orders, whoever reads it.
    return bool(read_first(0) != second)


class FirstBatches:
    """Compares the first batches of the first and the last rank of torch's default group; all ranks create one.

    The fingerprints go through the group's store, since a collective would hang if only one rank fetches a batch.

    Args:
        name: Names the stream alike on all ranks.
    """

    def __init__(self, name: str) -> None:
        self._store: Any = dist.group.WORLD.get_group_store()  # type: ignore[union-attr]
        run = self._store.add(f"nnlo/{name}/runs of {dist.get_rank()}", 1)
        self._prefix = f"nnlo/{name}/{run}"
        self._ranks = (0, dist.get_world_size() - 1)
        self._seeds: list[int] = []

    def publish(self, seed: int, fingerprint: list[float]) -> None:
        """Give the first batch of a pass. Only passes with the same seed are compared."""
        if seed not in self._seeds:
            self._seeds.append(seed)
            self._store.set(f"{self._prefix}/{seed}/{dist.get_rank()}", json.dumps(fingerprint))

    def differ(self, seconds: float | None) -> bool | None:
        """Whether the batches differ; None if a rank has fetched none within `seconds`, or the group's timeout."""
        deadline = time.monotonic() + (self._store.timeout.total_seconds() if seconds is None else seconds)
        pairs = [[f"{self._prefix}/{seed}/{rank}" for rank in self._ranks] for seed in self._seeds]
        while not (keys := next(filter(self._store.check, pairs), None)):
            if time.monotonic() > deadline:
                return None
            time.sleep(_POLL_SECONDS)
        first, last = (json.loads(self._store.get(key)) for key in keys)
        return not np.allclose(first, last)
