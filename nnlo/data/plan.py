"""What the inspection of the data hands to training: how many batches there are, and how a rank reads them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
import torch

from nnlo.data.arrays.named_inputs import name_inputs
from nnlo.data.base import Array, Data, as_list, count_rows, describe_form
from nnlo.data.buffer import map_arrays
from nnlo.data.cut import BatchCut
from nnlo.data.datasets.samplers import SampledEpochs
from nnlo.data.index import SampleIndex
from nnlo.data.loader import Batch, BatchLoader, as_batch, cast_numpy_floats
from nnlo.data.order.balance import LabelSample
from nnlo.data.order.epoch_starts import EpochStarts
from nnlo.data.order.replay_check import ReplayCheck
from nnlo.data.order.shuffle import WindowShuffle
from nnlo.data.scheduler import UNBOUNDED, BatchLocator
from nnlo.data.schema import Schema
from nnlo.tensors.placement import copy_samples
from nnlo.tensors.structure import list_arrays

#: Builds a loader whose floating-point features have the given type.
LoaderFactory = Callable[[torch.dtype], BatchLoader]


@dataclass(frozen=True)
class ProbeBatch:
    """A few samples; `bytes_per_sample` is the size of one, `form` describes it in words, `schema` their files.

    `x` and `y` are as in `Batch`. Samples of a torch dataset, which keep their types, are a `batch` already.
    """

    x: Any
    y: Any
    schema: Schema | None = None
    batch: Batch | None = None
    #: The names of the arrays in `x`, if that is a list; see `Data.list_feature_members`.
    feature_names: Sequence[str] = ()

    def to_batch(self, dtype: torch.dtype) -> Batch:
        """A copy of the samples as training would get them, for a model of this type."""
        if self.batch:
            return cast_numpy_floats(copy_samples(self.batch), dtype)
        keys = self.schema.layout.input_keys if self.schema else ()
        return as_batch(name_inputs(self.x, keys), self.y, dtype)

    def without_rows(self) -> ProbeBatch:
        """The types, shapes and names of samples from files, without the memory that large samples take."""
        x, y = (map_arrays(side, lambda array: np.asarray(array)[:0].copy()) for side in (self.x, self.y))
        return replace(self, x=x, y=y)

    @property
    def arrays(self) -> list[Array]:
        return [np.asarray(array) for array in (*as_list(self.x), *as_list(self.y))]

    @property
    def bytes_per_sample(self) -> int:
        return sum(array.nbytes for array in self.arrays) // max(1, count_rows(self.y))

    @property
    def form(self) -> str:
        if self.y is None or self.batch:
            return ", ".join(f"{array.dtype} {tuple(array.shape[1:])}" for array in list_arrays([self.x, self.y]))
        return describe_form(self.arrays)


@dataclass(frozen=True)
class BatchRange:
    """The batches [first, stop) of an epoch, read by `make_loader`."""

    make_loader: LoaderFactory
    first: int = 0
    stop: int = UNBOUNDED

    def batches(self, dtype: torch.dtype) -> Iterator[Batch]:
        return self.make_loader(dtype).iter_batches(0, self.first, self.stop)


@dataclass(frozen=True)
class FileSource:
    """Training data in files, as far as the choice of the sample order depends on them.

    Attributes:
        index: The samples that this rank trains on.
        order: Their order in blocks of consecutive samples.
        buffer: The size of the shuffle buffer, in samples.
        capacity: That size before it is rounded to whole batches.
        largest_part: The most samples in the index of any rank.
        labels: Some labels of each file, if the files are loaded whole.
    """

    data: Data
    index: SampleIndex
    order: WindowShuffle
    sample: ProbeBatch
    buffer: int
    capacity: int
    largest_part: int
    labels: LabelSample | None = None


@dataclass(frozen=True)
class TrainingDataPlan:
    """The training data: what the batch scheduler assigns, and how this rank reads it.

    Attributes:
        samples: The samples of an epoch; of the first, if a sampler may vary them.
        epoch_batches: The number of batches in the pool that all workers share, or in each worker's own.
        batches_per_assignment: The preferred number of batches to assign at once.
        sample: A few samples to try the model on; None if this rank has none.
        accuracy_batches: The training samples on which this rank measures accuracy.
        preload_batches: How many batches a worker should hold in advance, so that it can preload them.
        held_out: The samples that a split leaves for validation.
        files_digest: A digest of the file list; None if a generator makes the batches.
        source: The files; None if a generator makes the batches.
        order: Names the sample order in checkpoints and recorded runs; None for blocks of consecutive samples.
        order_settings: What they store to build that order again, if it uses a shuffle buffer.
        locator: Says where in the training a batch of this rank is.
        index: The samples of all ranks, if they are in files, or in a dataset without a sampler.
        generated_batches: About how many batches the generators of all workers make in an epoch; 0 without them.
        generated_size: The samples in the first batch of a worker's generator; 0 without one.
        cut: This worker's part of each batch, which its loader follows; None if workers take whole batches.
        whole_reason: Why the batches cannot be cut for split batches, and the cure; else empty.
        first_batch: Until the trial of split batches is over, a stream's first global batch, if it is cut by its rows.
        first_samples: Likewise, the samples of that batch, if each worker collates its own.
        size_gain: What the log says of the speed that sample sizes gain; empty without them.
        is_replicated: Whether every worker makes all batches whole, and so must get the same ones as the others.
        digest_order: Given an epoch that this worker has finished, returns a number that must be equal on all
            workers, or None if there is no such number.
        longest_assignment: Replaces a lower `batches_per_assignment`, which checkpoints compare, for large windows.
        window_batches: The number of batches in a window of the shuffle buffer; 0 if the data stay in memory.
        reading: What a dry run says of how often the files are read; empty without files.
        rewind: Gives the generators that the data hold their states from before the set-up has read any batch.
        epoch_starts: What a checkpoint keeps of a stream, or of a subclass with `generate_data`; None for other data.
        replay_check: Is told the order of each epoch, if the user's code decides that order.
    """

    samples: int
    epoch_batches: tuple[int, ...]
    batches_per_assignment: int
    sample: ProbeBatch | None
    make_loader: LoaderFactory
    accuracy_batches: BatchRange
    preload_batches: int = 0
    held_out: SampleIndex | None = None
    files_digest: str | None = None
    source: FileSource | None = None
    order: str | None = None
    _: KW_ONLY
    order_settings: dict[str, Any] | None = None
    locator: BatchLocator
    index: SampleIndex | None = None
    generated_batches: int = 0
    generated_size: int = 0
    cut: BatchCut | None = None
    whole_reason: str = ""
    first_batch: ProbeBatch | None = None
    first_samples: Sequence[Any] = ()
    size_gain: str = ""
    is_replicated: bool = False
    digest_order: Callable[[int], int | None] = field(default=lambda epoch: None)
    longest_assignment: int = 0
    window_batches: int = 0
    reading: str = ""
    rewind: Callable[[], None] | None = None
    epoch_starts: EpochStarts | None = None
    replay_check: ReplayCheck | None = None
    sampler: SampledEpochs | None = None

    @property
    def batches(self) -> int:
        """The batches of all workers in an epoch."""
        return self.generated_batches or sum(self.epoch_batches)


class ValidationSource(NamedTuple):
    """What a validation reads, in batches of `batch`. A stream has no `samples`, and only files have `sample_bytes`."""

    data: Data
    samples: SampleIndex | None
    batch: int
    sample_bytes: int = 0


@dataclass(frozen=True)
class ValidationDataPlan:
    """The validation data.

    Attributes:
        samples: Their number; None if only a user's generator knows it.
        sample: A few samples to try the model on, if there are any.
        batches: The number of batches, if every rank can read any of them; else 0.
        make_piece_loader: Builds a loader of the same batches that reads less at a time, if there is one.
        source: What the loaders read; None if this rank cannot read it.
        in_batches_of: Plans the same data in smaller batches, without other ranks; None if nnlo cannot cut them.
    """

    samples: int | None
    make_loader: LoaderFactory
    sample: ProbeBatch | None = None
    batches: int = 0
    make_piece_loader: LoaderFactory | None = None
    source: ValidationSource | None = None
    in_batches_of: Callable[[int], ValidationDataPlan] | None = None

    def without_sample_rows(self) -> ValidationDataPlan:
        """The plan for the time after the model has been tried: a `sample` from files may be as large as a batch."""
        if self.sample and self.source and self.source.sample_bytes:
            return replace(self, sample=self.sample.without_rows())
        return self

    def open_loader(self, dtype: torch.dtype, is_shared: bool) -> BatchLoader:
        """A loader for a model of this type; `is_shared` if this rank reads only some of the batches."""
        if is_shared and self.make_piece_loader:
            return self.make_piece_loader(dtype)
        return self.make_loader(dtype)
