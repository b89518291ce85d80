"""The loaders that `Run.prepare` returns."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from nnlo.data.datasets.samplers import without_shards
from nnlo.data.loader import iterate_isolated, mix_seed
from nnlo.tensors.structure import to_device

#: Gives the worker's number, the number of workers, and the seed that they share.
Place = Callable[[], tuple[int, int, int]]
#: What a loader for a worker's share takes over from the user's.
_KEPT_ARGUMENTS = (
    "num_workers",
    "collate_fn",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
    "persistent_workers",
)


class _Share:
    """Every n-th item of a sampler, whose random draws are the same on all workers."""

    def __init__(self, sampler: Any, place: Place) -> None:
        self._sampler = without_shards(sampler)
        self._place = place
        self._passes = 0

    def __iter__(self) -> Iterator[Any]:
        worker, workers, seed = self._place()
        self._passes += 1
        pass_seed = mix_seed(seed, self._passes) if seed else self._passes  # seed 0 keeps its released order
        return islice(iterate_isolated(self._sampler, pass_seed), worker, None, workers)


class ShardedLoader:
    """Yields this worker's share of a DataLoader's batches, on its device. Each batch goes to one worker.

    Attributes such as `dataset` are those of the DataLoader. `on_end` is called after each whole pass.

    Attributes:
        current_batch: The batch that the loop has during a pass for evaluation; else None.
    """

    current_batch: Any = None

    def __init__(self, loader: DataLoader[Any], place: Place, device: torch.device, on_end: Callable[[], None]) -> None:
        self.loader = loader
        self._on_end = on_end
        self._place = place
        self._device = device

    def __getattr__(self, name: str) -> Any:
        if name == "loader":  # while the object is being copied
            raise AttributeError(name)
        return getattr(self.loader, name)

    def _count_all(self) -> int:
        loader = self.loader
        if isinstance(loader.dataset, IterableDataset):
            return len(loader)
        return len(without_shards(loader.sampler if loader.batch_sampler is None else loader.batch_sampler))

    def __len__(self) -> int:
        worker, workers, _ = self._place()
        return len(range(worker, self._count_all(), workers))

    @cached_property
    def _own_loader(self) -> DataLoader[Any]:
        loader = self.loader
        kept = {name: getattr(loader, name) for name in _KEPT_ARGUMENTS}
        kept["generator"] = torch.Generator()  # or each pass would draw from the training's random numbers
        if loader.batch_sampler is None:
            return DataLoader(loader.dataset, None, sampler=_Share(loader.sampler, self._place), **kept)
        return DataLoader(loader.dataset, batch_sampler=_Share(loader.batch_sampler, self._place), **kept)

    def __iter__(self) -> Iterator[Any]:
        batches: Iterator[Any]
        if not isinstance(self.loader.dataset, IterableDataset):
            batches = iter(self._own_loader)
        else:
            worker, workers, seed = self._place()
            batches = islice(iterate_isolated(self.loader, seed), worker, None, workers)
        try:
            for batch in batches:
                self.current_batch = batch
                yield batch if self._device.type == "cpu" else to_device(batch, self._device)
        finally:
            self.current_batch = None
        self._on_end()


class TrainingLoader(ShardedLoader):
    """Yields this worker's batches of the current epoch. Any further pass is one for evaluation, as of a second loader.

    Args:
        take_pass: Gives the batches to train on; None if this pass is not for training.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        place: Place,
        device: torch.device,
        on_end: Callable[[], None],
        take_pass: Callable[[], Iterator[Any] | None],
    ) -> None:
        super().__init__(loader, place, device, on_end)
        self._take_pass = take_pass

    def __len__(self) -> int:
        """The steps of an epoch, which is the same number on all workers."""
        return -(-self._count_all() // self._place()[1])

    def __iter__(self) -> Iterator[Any]:
        return self._take_pass() or super().__iter__()
