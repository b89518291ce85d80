"""Reads a worker's part of a batch so that each sample is the one that one process gets, whatever it draws from."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, ClassVar

import numpy as np
import torch
from torch.utils.data import DataLoader

from nnlo.check.draws import Draws, make_seed
from nnlo.check.generators import digest_global, digest_own, isolate_all
from nnlo.check.mode import CheckMode
from nnlo.observer import Observer, PartKeys


class SeededKeys(PartKeys):
    """Reads all samples of the global batch under one seed, and collates only the worker's."""

    #: Is called after `collate_fn`, with what that has drawn. A loader process that is no fork lacks it.
    on_collated: ClassVar[Callable[[Draws], None] | None] = None

    def __init__(self, keys: Any, rows: slice) -> None:
        self._keys = keys.tolist() if isinstance(keys, np.ndarray) else list(keys)
        self._rows = slice(*rows.indices(len(self._keys)))
        super().__init__(self._keys[rows])

    def read(self, get_samples: Callable[[Any], Any], collate: Callable[[Any], Any]) -> Any:
        numbers = [key for key in self._keys if isinstance(key, int | str)]  # others may show their addresses
        draws = Draws(f"batch {make_seed(str(numbers))}")
        draws.parts.append((self._rows, len(self._keys)))
        with nullcontext() if Observer.current else CheckMode(), isolate_all(make_seed(draws.scope)):
            with Draws.use(None):
                samples = get_samples(self._keys)
            before = {digest_global(), *digest_own()}
            with Draws.use(draws):
                is_collated = not isinstance(samples, list) or len(samples) != len(self._keys)
                batch = collate(get_samples(list(self)) if is_collated else samples[self._rows])
            states = sorted({digest_global(), *digest_own()} - before)
        draws.notes.add(f"collate_fn draws from NumPy's or Python's generators for each part\t{states}")
        if SeededKeys.on_collated:
            SeededKeys.on_collated(draws)
        return batch


class _BatchDataset:
    """Stands for a loader's dataset, whose attributes it has, and returns collated batches."""

    def __init__(self, dataset: Any, collate: Callable[[Any], Any]) -> None:
        vars(self).update(_wrapped=dataset, _collate=collate)

    def __getattr__(self, name: str) -> Any:
        if name == "_wrapped" or name.startswith("__"):  # while the object is being unpickled
            raise AttributeError(name)
        return getattr(self._wrapped, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._wrapped, name, value)

    def __len__(self) -> int:
        return len(self._wrapped)

    def __getitem__(self, keys: Any) -> Any:
        return self._read(keys, self._wrapped.__getitem__)

    def __getitems__(self, keys: Any) -> Any:
        get_items = getattr(self._wrapped, "__getitems__", None)
        return self._read(keys, get_items or (lambda some: [self._wrapped[key] for key in some]))

    def _read(self, keys: Any, get_samples: Callable[[Any], Any]) -> Any:
        return keys.read(get_samples, self._collate) if isinstance(keys, PartKeys) else self._collate(get_samples(keys))


def _keep(batch: Any) -> Any:
    return batch


def adapt_loader(loader: DataLoader[Any]) -> None:
    """See `Observer.adapt_loader`. The loader's processes get the same seeds on all ranks."""
    dataset = _BatchDataset(loader.dataset, loader.collate_fn)
    vars(loader).update(dataset=dataset, collate_fn=_keep, generator=torch.Generator().manual_seed(0))
