"""Collates a worker's samples of a stream's batch, as for a map-style dataset.

Every worker runs the whole stream, but `collate_fn` gets only the worker's own samples. So it may pack or join them,
or put the time first.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from torch.utils.data import get_worker_info

from nnlo.data.batches.kept_samples import SampleCounter
from nnlo.data.datasets.collate import Collate
from nnlo.data.datasets.order_digest import fingerprint
from nnlo.data.datasets.reading import PartKeys, Reading
from nnlo.data.loader import mix_seed
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.placement import copy_samples
from nnlo.tensors.structure import clone_batch

#: The samples of a batch by which workers compare their streams.
_COMPARED_SAMPLES = 4


class StreamPart(NamedTuple):
    """A worker's part of a stream's batch. A DataLoader pins the tensors in a named tuple.

    Attributes:
        collated: The result of `PartKeys.read`; None if the part has no rows.
        rows: The part's place in the global batch.
        samples: The size of the global batch.
        features: A number for each of a few samples of the global batch, the same on all workers.
        labels: Such numbers for their labels; zeros unless the samples are pairs.
        uncollated: The samples of the global batch, if they were asked for.
        collate_whole: Returns the global batch, in the form of `collated`, if the collation `keeps_whole`.
    """

    collated: Any
    rows: slice
    samples: int
    features: list[float]
    labels: list[float]
    uncollated: Sequence[Any] = ()
    collate_whole: Callable[[], Any] | None = None

    @property
    def digested(self) -> tuple[Any, Any]:
        """What an `OrderDigest` takes in place of the global batch."""
        return np.array(self.features), np.array(self.labels)


@dataclass
class PartCollation:
    """Makes a `StreamPart` of the samples of each batch that it is called with, also in a loader process.

    Attributes:
        choose_rows: Given the size of a global batch, returns this worker's rows.
        reading: How to collate micro-batches, and whether `collate_fn` gets random numbers of its own. Its draws
            would otherwise advance the stream's random numbers differently on each worker.
        seed: The seed of the calls.
        keeps_whole: Whether a step may need the global batch after it has got the part.
        keeps_samples: Whether a part also has all samples of its batch.
    """

    choose_rows: Callable[[int], slice]
    reading: Reading
    seed: int
    keeps_whole: bool = False
    keeps_samples: bool = False
    _calls: int = field(default=0, init=False)
    _counter: SampleCounter = field(default_factory=SampleCounter, init=False)

    def __call__(self, collate: Collate, samples: list[Any]) -> StreamPart:
        compared = [samples[row * len(samples) // _COMPARED_SAMPLES] for row in range(_COMPARED_SAMPLES)]
        pairs = [one if type(one) in (tuple, list) and len(one) == 2 else (one, None) for one in compared]
        features, labels = ([sum(fingerprint(one)) for one in side] for side in zip(*pairs, strict=True))

        process = get_worker_info()
        self._calls += 1
        seed = mix_seed(self.seed, process.id if process else 0, self._calls)
        rows = self.choose_rows(len(samples))
        collate_rows = partial(self._collate_rows, collate, samples, seed)
        uncollated = copy_samples(samples) if self.keeps_samples else ()  # a collate_fn may change its samples
        collated = collate_rows(rows) if rows.start < rows.stop else None
        part = StreamPart(collated, rows, len(samples), features, labels, uncollated)
        if not self.keeps_whole:
            return part
        collate_whole = partial(collate_rows, take_all_rows(len(samples)))
        if process:  # a batch travels faster than its samples, and `collate` may not be picklable
            collate_whole = partial(copy.copy, collate_whole())
        return part._replace(collate_whole=collate_whole)

    def _collate_rows(self, collate: Collate, samples: list[Any], seed: int, rows: slice) -> Any:
        def get_samples(own: Any) -> Any:
            chosen = [samples[row] for row in own]
            return clone_batch(chosen) if self.keeps_whole else chosen  # `collate` or the step may change them

        reading = replace(self.reading, has_getitems=True)  # the samples are there, and need no seeds
        keys = PartKeys(range(len(samples)), rows, reading, seed)
        with isolated_rng(seed, for_data=True) if reading.is_seeded else nullcontext():
            return keys.read(None, get_samples, collate, self._counter)


def take_no_rows(samples: int) -> slice:
    """The `choose_rows` of a pass that only counts."""
    return slice(0, 0)


def take_all_rows(samples: int) -> slice:
    """The `choose_rows` of a pass that collates each batch whole."""
    return slice(0, samples)
