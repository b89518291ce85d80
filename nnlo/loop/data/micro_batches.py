"""Makes nnlo's copy of a DataLoader also collate each batch's micro-batches, for gradient accumulation."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from nnlo.data.datasets.collate import Collate
from nnlo.data.datasets.micro_batches import cut_micro_batches
from nnlo.data.datasets.micro_reading import Collations, can_cut_batches
from nnlo.observer import PartKeys
from nnlo.tensors.placement import deep_copy


@dataclass
class MicroBatchCollator:
    """Wraps a `collate_fn`. If its batches cannot be sliced by rows, it also collates each micro-batch by itself.

    Attributes:
        can_cut: Whether the batches can be sliced; None until a batch has had more than `size` samples.
    """

    collate: Collate
    size: int
    can_cut: bool | None = None

    def __call__(self, samples: Any) -> Any:
        if self.can_cut or type(samples) is not list or len(samples) <= self.size:
            return self.collate(samples)
        spare = deep_copy(samples)  # a collate_fn may change its samples
        whole = self.collate(samples)
        if self.can_cut is None:
            self.can_cut = can_cut_batches(whole, len(spare), lambda count: self.collate(deep_copy(spare[:count])))
        if self.can_cut:
            return whole
        return Collations(whole, [self.collate(spare[rows]) for rows in cut_micro_batches(len(spare), self.size)])


class CollatingDataset:
    """Wraps a dataset, forwarding its attributes, so that indexing returns a collated batch, also for `PartKeys`."""

    def __init__(self, dataset: Any, collate: Collate) -> None:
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


def keep_batch(batch: Any) -> Any:
    """Return `batch` unchanged. This is the `collate_fn` for a `CollatingDataset`, which has collated already."""
    return batch
