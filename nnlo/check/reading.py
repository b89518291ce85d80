"""Loads a worker's part of a batch so that even randomly augmented samples equal the single-process run's."""

from __future__ import annotations

import os
import pickle
import tempfile
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from nnlo.check.arrays import digest_samples
from nnlo.check.draws import Draws, make_seed
from nnlo.check.generators import digest_own, isolate_all, watch_global
from nnlo.check.mode import CheckMode
from nnlo.check.record import Randomness
from nnlo.loop.data.micro_batches import CollatingDataset, keep_batch
from nnlo.observer import Observer, PartKeys
from nnlo.runtime.rng import fingerprint_rng, isolated_rng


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


class SeededKeys(PartKeys):
    """The dataset indices of a worker's part of a batch, whose `read` gives the same samples in every run.

    `read` loads the whole global batch under one seed, so that augmentation does not depend on the split. It then
    collates only the worker's rows, under a seed that depends on the first of these rows.

    Args:
        keys: The dataset indices of the global batch.
        rows: The worker's slice of `keys`.
        make_draws: Given the batch's name, returns the `Draws` that handles the random calls of `collate_fn`.
        log: Receives the random draws that were made.
    """

    def __init__(self, keys: Any, rows: slice, make_draws: Callable[[str], Draws], log: ReadingLog) -> None:
        self._keys = keys.tolist() if isinstance(keys, np.ndarray) else list(keys)
        self._rows = slice(*rows.indices(len(self._keys)))
        numbers = [key for key in self._keys if isinstance(key, int | str)]  # others may show their addresses
        self._scope = f"batch {make_seed(str(numbers))}"
        self._draws = make_draws(self._scope)
        self._draws.parts.append((self._rows, len(self._keys)))
        self._log = log
        super().__init__(self._keys[rows])

    def read(self, get_samples: Callable[[Any], Any], collate: Callable[[Any], Any]) -> Any:
        if not Observer.current:
            watch_global()
        with nullcontext() if Observer.current else CheckMode(), isolate_all(make_seed(self._scope)):
            with Draws.use(None):
                before = (fingerprint_rng(), digest_own())
                samples = get_samples(self._keys)
                states = digest_own()
                is_augmented = (fingerprint_rng(), states) != before
                digest = digest_samples(samples)
            with isolated_rng(make_seed(f"{self._scope} from {self._rows.start}")), Draws.use(self._draws):
                is_collated = not isinstance(samples, list) or len(samples) != len(self._keys)
                batch = collate(get_samples(list(self)) if is_collated else samples[self._rows])
            self._log.write(self._scope, Randomness(self._draws.made, digest_own() - states, is_augmented, digest))
        return batch


def adapt_loader(loader: DataLoader[Any]) -> None:
    """Change a DataLoader in place so that it can load `SeededKeys`, and seeds its processes alike on all ranks."""
    dataset = CollatingDataset(loader.dataset, loader.collate_fn)
    vars(loader).update(dataset=dataset, collate_fn=keep_batch, generator=torch.Generator().manual_seed(0))
