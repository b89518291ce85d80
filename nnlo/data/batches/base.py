"""A batch as tensors, and the interface of the loaders that read batches, at once or ahead of training."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Protocol

import torch
from torch import Tensor

from nnlo.data.base import are_empty_labels
from nnlo.data.buffer import Tensors
from nnlo.data.cut import ALL_ROWS, BatchCut
from nnlo.data.scheduler import UNBOUNDED, BatchLocator, BatchSpan
from nnlo.runtime.forks import EndForks
from nnlo.runtime.rng import RNG_LOCK
from nnlo.runtime.worker_info import WorkerContext
from nnlo.tensors.structure import Inputs


@dataclass(frozen=True)
class Batch:
    """A batch as tensors, or a worker's part of a batch.

    Attributes:
        x: The features, with their samples along axis 0. For a batch that is no pair (x, y), the whole batch.
        y: The labels, with their samples along axis 0; None if `x` is the whole batch.
        samples: The number of samples, even if they could not be read.
        fault: Why the samples could not be read, in which case `x` and `y` are empty; else None.
        first_row: For a part, the row of its first sample in the global batch.
        missing: The number of samples that a `collate_fn` has left out. `samples` does not count them.
        whole_samples: The size of the global batch, if the part was cut from the global batch's rows; else 0.
        make_whole: Returns the global batch, if the loader `keeps_whole`.
    """

    x: Any
    y: Any
    samples: int
    fault: str | None = None
    first_row: int = 0
    missing: int = 0
    whole_samples: int = 0
    make_whole: Callable[[], Batch] | None = None


#: The part of a worker for which a short batch has no sample left.
EMPTY_PART = Batch([], [], 0)


class Submit(Protocol):
    """Runs functions in the background, one after another on the thread of each name."""

    def __call__(self, work: Callable[[], Any], *, name: str = "reading") -> Any:
        """Queue `work`; returns a task with `ready` and `result()`."""


@dataclass(eq=False)
class PendingBatch:
    """A batch that is being read; it can be assembled without waiting once all its `sources` are ready."""

    sources: Sequence[Any]
    assemble: Callable[[], Batch | None]

    @property
    def is_assembled(self) -> bool:
        """Whether `batch` has been read."""
        return "batch" in vars(self)

    @cached_property
    def batch(self) -> Batch | None:
        """The batch, assembled on first access; None past the epoch's end."""
        return self.assemble()


class BatchLoader(ABC):
    """Reads the batches of a data source as tensors."""

    #: Whether reading swaps the global random generators, which it may only do on the thread that trains.
    draws_random_numbers = False
    #: Tells the user's code where in the training a batch is; None if the batches are not for training.
    locator: BatchLocator | None = None
    #: Chooses the rows of each batch to read; None for all.
    cut: BatchCut | None = None
    #: Whether `read_whole` may be called. A loader that cannot read a batch twice then gives its parts `make_whole`.
    keeps_whole = False

    def _own_rows(self, epoch: int, k: int, samples: int, keys: Any = None) -> slice:
        return self.cut.rows(epoch, k, samples, keys) if self.cut else ALL_ROWS

    def _worker_context(self, epoch: int, k: int) -> AbstractContextManager[object]:
        """The context in which the user's code makes batch k of an epoch."""
        return WorkerContext(self.locator, epoch, k) if self.locator else nullcontext()

    @abstractmethod
    def read(self, epoch: int, k: int) -> Batch | None:
        """Batch k of an epoch, in memory that nothing else uses; None past the epoch's end."""

    def read_ahead(self, epoch: int, k: int, upcoming: Sequence[BatchSpan], submit: Submit) -> PendingBatch | None:
        """Start reading batch k of an epoch in the background, by `submit`; `upcoming` are the spans that follow it.

        None if there is no room for it until an earlier batch is taken, or `cancel_read_ahead` is called.
        """
        if self.draws_random_numbers:
            return PendingBatch([], partial(self.read, epoch, k))
        task = submit(partial(self._read_and_preload, epoch, k, upcoming))
        return PendingBatch([task], task.result)

    def _read_and_preload(self, epoch: int, k: int, upcoming: Sequence[BatchSpan]) -> Batch | None:
        # A generator may draw from numpy, and must not get the stream of a validation.
        with RNG_LOCK, EndForks():
            batch = self.read(epoch, k)
        self.preload(upcoming)
        return batch

    def read_whole(self, epoch: int, k: int, part: Batch, submit: Submit) -> PendingBatch:
        """Read all rows of batch k, after a step has got this worker's `part` and may have changed it in place."""
        assert part.make_whole is not None
        return PendingBatch([], part.make_whole)

    def batch_size(self, k: int) -> int | None:
        """The number of samples in batch k of every epoch; None if only reading it tells."""
        return None

    def count_samples(self, epoch: int, k: int) -> int | None:
        """The number of samples in batch k of `epoch`; None if only reading it tells."""
        return self.batch_size(k)

    @property
    def fixed_samples(self) -> int:
        """The number of samples, if they never change and a batch is just the stack of its `list_keys`; else 0."""
        return 0

    def list_keys(self, epoch: int, k: int) -> Any:
        """The numbers of all samples of batch k, for a loader with `fixed_samples`."""
        raise NotImplementedError

    def read_piece(self, number: int, size: int) -> Batch:
        """The samples from `number` times `size` on, at most `size` of them, for a loader with `fixed_samples`."""
        raise NotImplementedError

    def make_placeholder(self, epoch: int, k: int, fault: str) -> Batch | None:
        """A placeholder for batch k, which could not be read; None if its number of samples is not known."""
        return None

    def pin_for(self, device: torch.device) -> None:  # noqa: B027
        """The batches will be uploaded to `device`; a loader may then put them into pinned memory."""

    def cancel_read_ahead(self) -> None:  # noqa: B027
        """The batches that were requested ahead will not be taken."""

    def preload(self, upcoming: Sequence[BatchSpan]) -> None:  # noqa: B027
        """Announce the spans that follow the last batch; a loader that preloads starts reading them."""

    def iter_batches(self, epoch: int, first: int = 0, stop: int = UNBOUNDED) -> Iterator[Batch]:
        """The batches [first, stop) of an epoch, or as many of them as there are; preloaded if this loader preloads."""
        for k in range(first, stop):
            with torch.enable_grad():  # a validation may take derivatives by data that require a gradient
                batch = self.read(epoch, k)
            if batch is None:
                return
            self.preload([BatchSpan(epoch, k + 1, stop - k - 1)])
            yield batch
            del batch  # the next batch may reuse its memory


def pair_batch(x: Tensors | dict[str, Tensor], y: Tensors, samples: int, first_row: int = 0) -> Batch:
    """The batch (x, y); of files without labels, x alone."""
    if are_empty_labels(y):
        return Batch(Inputs(x) if isinstance(x, list) else x, None, samples, first_row=first_row)
    return Batch(x, y, samples, first_row=first_row)


def labels_dtype(model_dtype: torch.dtype) -> torch.dtype:
    """The dtype of labels that are floats: at least float32, since a narrower type would round class numbers."""
    return torch.float64 if model_dtype == torch.float64 else torch.float32


def cast_floats(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    """Floats in the model's dtype; integers unchanged."""
    return tensor.to(dtype) if tensor.dtype is not dtype and tensor.is_floating_point() else tensor
