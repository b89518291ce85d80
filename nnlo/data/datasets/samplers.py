"""The batches that a user's sampler chooses: drawn once an epoch, alike on all ranks, and then taken by number."""

from __future__ import annotations

import copy
import zlib
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from torch.utils.data import BatchSampler, DistributedSampler

from nnlo.data.loader import mix_seed
from nnlo.data.order.replay_check import ReplayCheck
from nnlo.errors import DataError
from nnlo.runtime.rng import isolated_rng

#: The batches of past epochs are kept for slow workers: those of so many epochs, or of so many samples if that is more.
_KEPT_EPOCHS = 4
_KEPT_SAMPLES = 1 << 20


class SampledEpochs:
    """Goes through a batch sampler once for each epoch, in their order, as a plain loop does.

    So a sampler with a generator or a counter of its own gives the same batches on every rank, and after a resume.
    The ranks of one process share this object.

    Args:
        source: Yields the keys of each batch of an epoch. A `DistributedSampler` in it stands for its whole dataset.
    """

    def __init__(self, source: Iterable[Any]) -> None:
        self.source = without_shards(source)
        self.name = type(getattr(source, "sampler", source)).__name__
        self._run = (0, 1)
        self.reset()

    def reset(self) -> None:
        """Forget what was drawn."""
        self._kept: dict[int, list[Any]] = {}
        self._counts: list[int] = []
        self._starts = [0]
        self._digests: list[int] = []
        self._replay_check: ReplayCheck | None = None

    def report_to(self, check: ReplayCheck) -> None:
        """Tell `check` the order of each epoch: of those that have been drawn, and of later ones when they are."""
        self._replay_check = check
        for epoch in range(len(self._counts)):
            self._report(epoch)

    def _report(self, epoch: int) -> None:
        if self._replay_check:
            self._replay_check.note(epoch, 1, self._digests[epoch])  # an epoch is drawn in one piece

    def start(self, seed: int, epochs: int) -> None:
        """Draw from `seed`, for so many epochs; later ones, which workers may read ahead, repeat the last."""
        if (seed, epochs) != self._run:
            self._run = (seed, epochs)
            self.reset()

    def batches(self, epoch: int) -> list[Any]:
        """The keys of each batch of an epoch. Raises DataError if they were drawn long ago, and do not repeat."""
        epoch = self._reach(epoch)
        batches = self._kept.get(epoch)
        if batches is None:
            batches = self._keep(epoch, self._draw(epoch))
            if digest_batches(batches) != self._digests[epoch]:
                raise DataError(
                    f"a slow worker needs epoch {epoch + 1} again, which the {self.name} does not repeat: have it "
                    "shuffle by set_epoch() or with the global generator of torch, numpy or random"
                )
        return batches

    def count_batches(self, epoch: int) -> int:
        """The number of batches in an epoch."""
        return self._counts[self._reach(epoch)]

    def digest(self, epoch: int) -> int:
        """A number that differs if the batches of an epoch do."""
        return self._digests[self._reach(epoch)]

    def count_samples_before(self, epoch: int) -> int:
        """The number of samples in all epochs before this one."""
        last = self._reach(max(0, epoch - 1))
        return self._starts[last] + (epoch - last) * (self._starts[last + 1] - self._starts[last])

    def locate(self, samples: int) -> float:
        """The number of epochs, with a fraction, that so many samples make."""
        epoch = bisect_right(self._starts, samples) - 1
        while epoch + 1 < self._run[1] and self.count_samples_before(epoch + 1) <= samples:
            epoch += 1
        start = self.count_samples_before(epoch)
        return epoch + (samples - start) / (self.count_samples_before(epoch + 1) - start)

    def _reach(self, epoch: int) -> int:
        """Draw all epochs up to this one; returns it, or the last of the run if it lies beyond."""
        epoch = min(epoch, self._run[1] - 1)
        while len(self._counts) <= epoch:
            batches = self._keep(len(self._counts), self._draw(len(self._counts)))
            self._starts.append(self._starts[-1] + sum(map(len, batches)))
            self._digests.append(digest_batches(batches))
            self._counts.append(len(batches))
            self._report(len(self._counts) - 1)
        return epoch

    def _draw(self, epoch: int) -> list[Any]:
        with isolated_rng(mix_seed(self._run[0], epoch), as_stored=True):
            set_sampler_epoch(self.source, epoch)
            batches = [self._pack(batch) for batch in self.source]
        batches = [batch for batch in batches if len(batch)]
        if not batches:
            raise DataError(
                f"the {self.name} yields no batch in epoch {epoch + 1}: it has to start anew each time it is iterated"
            )
        return batches

    def _pack(self, batch: Any) -> Any:
        """The keys of a batch; plain numbers as an array, which takes a fifth of the memory."""
        if not np.iterable(batch):
            raise DataError(f"the {self.name} yields {batch!r} instead of a batch: give the DataLoader a batch_size")
        keys = list(batch)
        if all(type(key) is int for key in keys):
            return np.array(keys, dtype=np.int64)
        return keys

    def _keep(self, epoch: int, batches: list[Any]) -> list[Any]:
        room = max(_KEPT_EPOCHS, _KEPT_SAMPLES // sum(map(len, batches)))
        while len(self._kept) >= room:
            del self._kept[next(iter(self._kept))]
        self._kept[epoch] = batches
        return batches


def set_sampler_epoch(sampler: Any, epoch: int) -> None:
    """Call `set_epoch` of a sampler; if it has none, of the one that it wraps, as a BatchSampler does."""
    if (found := find_epoch_sampler(sampler)) is not None:
        found.set_epoch(epoch)


def find_epoch_sampler(sampler: Any) -> Any:
    """The sampler whose `set_epoch` is called by `set_sampler_epoch`; None if there is no such sampler."""
    if hasattr(sampler, "set_epoch"):
        return sampler
    return find_epoch_sampler(sampler.sampler) if hasattr(sampler, "sampler") else None


def digest_batches(batches: list[Any]) -> int:
    """A number of 32 bits that differs if the keys of the batches do."""
    digest = 0
    for keys in batches:
        text = keys.tobytes() if isinstance(keys, np.ndarray) else repr(list(map(_describe_key, keys))).encode()
        digest = zlib.crc32(text + b";", digest)
    return digest


def _describe_key(key: Any) -> Any:
    """The key, unless its text is an address, which differs between ranks."""
    return None if repr(key) == object.__repr__(key) else key


def without_shards(sampler: Any) -> Any:
    """The sampler itself or, if it is or wraps a DistributedSampler, a shallow copy with the shares of all ranks."""
    if isinstance(sampler, DistributedSampler):
        whole = copy.copy(sampler)
        samples = len(sampler.dataset)  # type: ignore[arg-type]
        if abs(sampler.total_size - samples) < sampler.num_replicas:  # else a subclass repeats or leaves out samples
            whole.total_size = samples
        whole.num_samples = whole.total_size
        whole.num_replicas = 1
        whole.rank = 0
        return whole
    inner = getattr(sampler, "sampler", None)
    if inner is None or (whole := without_shards(inner)) is inner:
        return sampler
    outer = copy.copy(sampler)
    outer.sampler = whole
    return outer


def find_distributed_sampler(batch_sampler: Any, ranks: int) -> DistributedSampler[Any] | None:
    """The sampler within a `BatchSampler`, if it gives each of so many ranks every n-th sample, as torch's does."""
    sampler: Any = batch_sampler.sampler if type(batch_sampler) is BatchSampler else None
    is_strided = isinstance(sampler, DistributedSampler) and type(sampler).__iter__ is DistributedSampler.__iter__
    return sampler if is_strided and sampler.num_replicas == ranks > 1 else None


def restore_shards(batches: Sequence[Any], sampler: DistributedSampler[Any]) -> list[Any]:
    """Regroup the batches of `without_shards` into those that the sampler gives the ranks, in turn, without repeats."""
    ranks = sampler.num_replicas
    keys = [key for batch in batches for key in batch][: sampler.total_size]
    size = ranks * max(map(len, batches), default=1)
    steps = (keys[start : start + size] for start in range(0, len(keys), size))
    return [step[rank::ranks] for step in steps for rank in range(min(ranks, len(step)))]
