"""Follows the reading of a worker's part of a batch, which gets the samples of the real job."""

from __future__ import annotations

import os
import pickle
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any

from nnlo.check.arrays import digest_samples
from nnlo.check.draws import Draws
from nnlo.check.generators import digest_own, watch_global, watch_sample
from nnlo.check.mode import CheckMode
from nnlo.check.record import Randomness
from nnlo.data.datasets.collate import Collate
from nnlo.data.datasets.reading import GetSamples, PartKeys
from nnlo.manager.setup.held_generators import find_generators
from nnlo.observer import Observer, ReadingWatcher


class ReadingLog:
    """Logs the random draws made while loading each batch, in an unnamed file that DataLoader processes share."""

    def __init__(self) -> None:
        with tempfile.TemporaryFile("a+b") as file:
            self._file = os.dup(file.fileno())
        self._owner = os.getpid()

    def write(self, scope: str, randomness: Randomness) -> None:
        entry = pickle.dumps((scope, randomness)).hex().encode() + b"\n"
        if Observer.current:
            os.write(self._file, entry)
            return
        with suppress(OSError), open(f"/proc/{self._owner}/fd/{self._file}", "ab", 0) as file:  # in a spawned process
            file.write(entry)

    def read(self) -> dict[str, Randomness]:
        """Return the logged random draws by batch name; for a batch that was loaded twice, the first entry."""
        lines = os.pread(self._file, os.fstat(self._file).st_size, 0).decode().split("\n")[:-1]
        return dict(pickle.loads(bytes.fromhex(line)) for line in reversed(lines))


class PartWatcher(ReadingWatcher):
    """Logs the samples of a part, and hands the draws that depend on the part, as of `collate_fn`, to a `Draws`.

    Args:
        keys: The part.
        make_draws: Given the batch's name, returns that `Draws`.
        log: Receives the random draws that were made.
    """

    def __init__(self, keys: PartKeys, make_draws: Callable[[str], Draws], log: ReadingLog) -> None:
        self._scope = f"batch {keys.seed}"
        self._rows = range(keys.first_row, keys.first_row + len(keys))
        self._seeds_samples = keys.reading.seeds_samples
        self._takes_batches = keys.reading.takes_batches
        self._draws = make_draws(self._scope)
        self._draws.parts.append((slice(self._rows.start, self._rows.stop), keys.global_samples))
        self._log = log

    @contextmanager
    def watch(self, dataset: Any, get_samples: GetSamples, collate: Collate) -> Iterator[tuple[GetSamples, Collate]]:
        digests: list[float] = []
        held = find_generators({"dataset": dataset})
        uses: list[dict[str, int]] = []

        def get_logged(keys: Any) -> Any:
            with Draws.use(None if self._seeds_samples else self._draws), watch_sample(held) as used:
                samples = get_samples(keys)
            uses.extend([used] * len(keys))
            has_own_noise = not self._seeds_samples and self._draws.made
            if type(samples) is list and len(samples) == len(keys) and not (self._takes_batches or has_own_noise):
                digests.extend(map(digest_samples, samples))
            return samples

        def collate_aligned(samples: Any) -> Any:
            with Draws.use(self._draws):
                return collate(samples)

        if not Observer.current:
            watch_global()
        states = digest_own()
        with nullcontext() if Observer.current else CheckMode():
            yield get_logged, collate_aligned
        samples = dict(zip(self._rows, digests, strict=False))
        generators = dict(zip(self._rows, uses, strict=False))
        self._log.write(self._scope, Randomness(self._draws.made, digest_own() - states, samples, generators))
