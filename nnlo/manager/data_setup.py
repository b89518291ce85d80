"""Prepares the batches for training and validation: samples of files, dealt by number, or a user's generator."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import torch

from nnlo.algos import Pattern
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.balance import BalanceMonitor, has_simple_labels, label_skew, read_label_groups
from nnlo.data.base import Data
from nnlo.data.fold import Fold
from nnlo.data.index import Index
from nnlo.data.loader import Batch, BatchLoader, GeneratorLoader, IndexedLoader
from nnlo.data.partition import DataSplit, among, of_classes
from nnlo.data.scheduler import UNBOUNDED
from nnlo.data.shuffle import InOrder, Shuffle, training_batches
from nnlo.data.split import split
from nnlo.errors import DataError, OptionsError
from nnlo.logs import LOG
from nnlo.manager.data_probe import ProbeBatch, count_files, first_batch, first_rows
from nnlo.topology import Node
from nnlo.training.job import BUFFER_BYTES, Job
from nnlo.training.seeds import Purpose, derived

#: Smaller validation batches are enlarged to this many samples, as far as they fit into this many bytes.
SAMPLES_TOGETHER, BYTES_TOGETHER = 256, 1 << 20
#: The classes of a split are compared in lists of up to this many files (it takes runs from each, so those of a long
#: list are many), in this many samples of each part. From this `label_skew` on, the user is warned.
_SPLIT_FILES = 16
_SPLIT_SAMPLES = 4096
_SPLIT_SKEW = 0.1

MakeFeed = Callable[[torch.dtype], BatchLoader]


@dataclass(frozen=True)
class BatchRange:
    """The batches [first, stop) of an epoch, read by `feed`."""

    feed: MakeFeed
    first: int = 0
    stop: int = UNBOUNDED

    def batches(self, dtype: torch.dtype) -> Iterator[Batch]:
        return self.feed(dtype).in_order(0, self.first, self.stop)


@dataclass(frozen=True)
class FileSource:
    """What `nnlo.manager.sample_order` needs to know of training data in files.

    Attributes:
        data: Reads the files.
        index: The samples that this rank trains on.
        order: Their order in blocks of consecutive samples.
        sample: A few of the samples.
        buffer: The size of the shuffle buffer, in samples.
        capacity: That size before it is rounded to whole batches.
        largest_part: The most samples in the index of any rank.
    """

    data: Data
    index: Index
    order: Shuffle
    sample: ProbeBatch
    buffer: int
    capacity: int
    largest_part: int


@dataclass(frozen=True)
class TrainingDataPlan:
    """The training data: how the master deals them, and how this rank reads them.

    An epoch has `samples` samples. `pools` holds the number of batches in the pool that all workers share, or in each
    worker's own. `grain`: the preferred length of a dealt range, in batches. `sample`: a few samples to try the model
    on, None if this rank has none. `ahead`: how many batches a worker should hold in advance, so that it can preload
    them. `held_out`: the samples that a split leaves for validation. `measured`: the training samples on which this
    rank measures accuracy. `files`: a digest of the file list; it and `source` are None if a generator makes the
    batches. `order`: names the order of `feed` in checkpoints and records; None for blocks of consecutive samples.
    """

    samples: int
    pools: tuple[int, ...]
    grain: int
    sample: ProbeBatch | None
    feed: MakeFeed
    measured: BatchRange
    ahead: int = 0
    held_out: Index | None = None
    files: str | None = None
    source: FileSource | None = None
    order: str | None = None


async def training_intake(transport: Transport, job: Job) -> TrainingDataPlan:
    """Inspect the training data and plan how to deal them. Raises the same DataError or OptionsError on every rank."""
    data = copy.copy(job.data)
    data.skips = job.survival.on_bad_file == "skip"
    data.worker, data.num_workers = max(0, job.topology.nodes[transport.rank].worker - 1), job.topology.workers
    if data.makes_batches:
        return await from_generator(transport, job, data)
    data.file_names = job.train_files
    return await from_files(transport, job, data)


async def training_index(transport: Transport, job: Job, data: Data, warns: bool = True) -> tuple[Index, Index | None]:
    """The samples to train on, and those that a split holds out. Raises the same DataError on every rank."""
    index = await count_files(transport, data, job.train_files, "--train-data", warns)
    if job.classes is not None and index.samples:
        index = await run_on_all(transport, partial(of_classes, data, index, job.classes))
    held_out = None
    if job.train_split is not None:
        shares = await run_on_all(transport, partial(divided, job, index))
        index, held_out = (among(index, share) for share in shares)
    return index, held_out


async def from_files(transport: Transport, job: Job, data: Data) -> TrainingDataPlan:
    index, held_out = await training_index(transport, job, data)
    sample = await run_on_all(transport, lambda: first_rows(data, enough(index, data.num_workers, "--train-data")))
    if held_out and transport.rank == 0 and is_classification(job) and has_simple_labels(sample.y):
        _warn_of_uneven_split(job, data, index, held_out)
    capacity = job.shuffle_buffer or block_size(data, index, sample)
    buffer = job.shuffle_buffer or whole_batches(capacity, data.batch_size)
    node = job.topology.nodes[transport.rank]
    parts = await run_on_all(transport, partial(parts_of, job, data, index))
    own = parts[data.worker] if parts else index
    seed = derived(job.seed, Purpose.SHUFFLE, data.worker) if parts else derived(job.seed, Purpose.SHUFFLE)
    shuffle = Shuffle(own.samples, data.batch_size, min(buffer, own.samples), seed)
    grain = max(1, min(buffer, index.samples) // data.batch_size)
    measured = share_of(node, data, own if parts and node.worker else index, shuffle.buffer, whole=bool(parts))
    pools = tuple(training_batches(part.samples, data.batch_size) for part in parts or [index])
    feed = partial(IndexedLoader, data, own, shuffle)
    ahead = data.preloading * grain
    source = FileSource(data, own, shuffle, sample, buffer, capacity, max(part.samples for part in parts or [index]))
    return TrainingDataPlan(index.samples, pools, grain, sample, feed, measured, ahead, held_out, index.digest, source)


def is_classification(job: Job) -> bool:
    """Whether the labels are classes: the loss says so, or a loss of the user's comes with an accuracy."""
    return job.loss.classifies or any("acc" in metric.name for metric in job.metrics)


def _warn_of_uneven_split(job: Job, data: Data, *parts: Index) -> None:
    """Warn if the parts of a split have other classes, as in a sorted file with more classes than held-out runs."""
    if len(parts[0].files) > _SPLIT_FILES:
        return
    labels = []
    for part in parts:
        count = min(part.samples, _SPLIT_SAMPLES)
        spans = [(at * part.samples // count, at * part.samples // count + 1) for at in range(count)]
        try:
            labels += read_label_groups(data, part, [spans], classifies=True)
        except (DataError, OSError):  # the rank that needs these samples reports it
            return
    if label_skew(labels, classifies=True) > _SPLIT_SKEW:
        LOG.warning(
            "%s holds out runs of consecutive samples, whose classes are far from those left to train on: "
            "shuffle the samples once beforehand, or store each class in a file of its own",
            "--n-fold" if isinstance(job.train_split, Fold) else "--train-split",
        )


def parts_of(job: Job, data: Data, index: Index) -> list[Index]:
    """Each worker's own samples; empty if all share one pool, which is dealt anew in each epoch. Raises DataError.

    Nodes of a graph always have samples of their own; with `--data-split shared`, each of them has all.
    """
    on_graph = job.algorithm.pattern is Pattern.GOSSIP
    split = job.data_split or DataSplit("even" if on_graph else "shared")
    if split.name == "shared" and not on_graph:
        return []
    return split.parts(data, index, job.topology.workers, derived(job.seed, Purpose.PARTS))


def share_of(node: Node, data: Data, index: Index, buffer: int, whole: bool) -> BatchRange:
    """The training samples on which a rank measures accuracy: all on a master, an equal share on a worker.

    With `whole`, `index` is the worker's own, so all of it counts. The samples are read through a copy of `data`, since
    threads may still be reading ahead through the original.
    """
    order = InOrder.of(index.samples, data.batch_size, buffer)
    first, stop = 0, order.batches
    if node.worker and not whole:
        first, stop = (order.batches * place // data.num_workers for place in (data.worker, data.worker + 1))
    return BatchRange(partial(IndexedLoader, copy.copy(data), index, order), first, stop)


def divided(job: Job, index: Index) -> tuple[Index, Index]:
    """Split the samples into those to train on and those to validate on, at least one each. Raises DataError."""
    seed = derived(job.seed, Purpose.SPLIT)
    if isinstance(job.train_split, Fold):
        return divided_in_folds(job.train_split, index, seed)
    share = job.train_split or 1.0
    parts = split(index, share, seed)
    if index.samples and not all(part.samples for part in parts):
        what = "validate" if parts[0].samples else "train"
        raise DataError(
            f"--train-split {share:g} leaves none of {index.samples} samples to {what} on: change the share"
        )
    return parts


def divided_in_folds(fold: Fold, index: Index, seed: int) -> tuple[Index, Index]:
    if 0 < index.samples < fold.count:
        raise DataError(f"--n-fold {fold.count} is more than the {index.samples} samples that the files hold: lower it")
    return fold.split(index, seed)


def whole_batches(samples: int, batch: int) -> int:
    """`samples` rounded down to whole batches, at least one, so that few batches or ranges span two blocks."""
    return max(batch, samples // batch * batch)


def block_size(data: Data, index: Index, sample: ProbeBatch) -> int:
    """The number of samples to hold in memory at once: at least the largest file if files can only be loaded whole."""
    fitting = max(data.batch_size, BUFFER_BYTES // max(1, sample.bytes_each))
    return max(fitting, index.largest) if data.whole_files else fitting


def enough(index: Index, workers: int, flag: str) -> Index:
    """The index, if it has a sample for each worker. Raises DataError otherwise."""
    if not index.files:
        raise DataError(f"{flag}: no files: name a list of files, or override generate_data()")
    if not index.samples:
        raise DataError(f"{flag}: the files hold no sample: list others")
    if index.samples < workers:
        found = f"the files hold {index.samples} samples, fewer than the {workers} workers"
        raise DataError(f"{flag}: {found}: start fewer ranks or list more files")
    return index


async def from_generator(transport: Transport, job: Job, data: Data) -> TrainingDataPlan:
    """The intake of a user's generator: each worker makes its own batches; the samples of an epoch are counted here."""
    await raise_on_all(transport, refusal(job, data))
    data.file_names = job.train_files[data.worker :: data.num_workers]
    look, trains = partial(look_at_generator, data, bool(job.train_files)), job.topology.nodes[transport.rank].worker
    sample, in_turn, count = await run_on_all(transport, look if trains else lambda: (None, False, 0))
    all_told: list[tuple[bool, int]] = await all_gather_object(transport, [in_turn, count])
    told = [all_told[lead] for lead in job.topology.leads]
    samples = told[0][1] if told[0][0] else sum(count for _, count in told)
    if samples < 1:
        fault = f"generate_data() of {type(data).__name__} yields no sample: it must yield (x, y) batches"
        await raise_on_all(transport, DataError(fault))
    turn = (data.worker, data.num_workers) if in_turn else (0, 1)
    own = partial(GeneratorLoader, copy.copy(data), turn=turn)
    part = BatchRange(own if trains else partial(GeneratorLoader, of_all(data, job)))
    watches = is_classification(job) and transport.rank == job.topology.leads[0]
    feed = partial(GeneratorLoader, data, turn=turn, monitor=BalanceMonitor(type(data).__name__) if watches else None)
    return TrainingDataPlan(samples, (UNBOUNDED,) * len(told), 1, sample, feed, part)


def of_all(data: Data, job: Job) -> Data:
    """The generator as a single worker would run it, over all files."""
    alone = copy.copy(data)
    alone.worker, alone.num_workers, alone.file_names = 0, 1, job.train_files
    return alone


def refusal(job: Job, data: Data) -> OptionsError | None:
    """The error for an option that has no effect on a user's own generator; None if none is given."""
    skips = job.survival.on_bad_file == "skip"
    division = "--n-fold" if isinstance(job.train_split, Fold) else "--train-split"
    asked = {division: job.train_split is not None, "--preload-data": data.preloading > 0}
    asked |= {"--data-split": job.data_split is not None, "--classes": job.classes is not None}
    for flag, given in (asked | {"--on-bad-file skip": skips}).items():
        if given:
            what = f"generate_data() of {type(data).__name__} makes its own batches"
            return OptionsError(f"{flag} is not for it: {what}: drop it, or override load_data() instead")
    return None


def look_at_generator(data: Data, has_files: bool) -> tuple[ProbeBatch | None, bool, int]:
    """Its first batch (None if there is none), whether workers take its batches in turn, and its samples per epoch."""
    data.reads_files = data.reads_worker = False
    sample = first_batch(data)
    reads_files, in_turn = data.reads_files, not (data.reads_files or data.shards_itself)
    if in_turn and data.reads_worker and data.num_workers > 1 and data.worker == 0:
        LOG.warning(
            "generate_data() of %s looks at self.worker, but each worker trains only on its share of what it yields: "
            "if that is its share already, set shards_itself = True",
            type(data).__name__,
        )
    if sample is None and reads_files and has_files and not data.file_names:
        raise DataError(f"worker {data.worker + 1} of {data.num_workers} has no file: list at least one file a worker")
    return sample, in_turn, int(data.count_data())


@dataclass(frozen=True)
class ValidationDataPlan:
    """The validation data, read by `feed`; `samples` is None if only a user's generator knows how many there are.

    `sample`: a few samples to try the model on, if there are any.
    """

    samples: int | None
    feed: MakeFeed
    sample: ProbeBatch | None = None


async def validation_intake(
    transport: Transport, job: Job, held_out: Index | None, trained: ProbeBatch | None = None
) -> ValidationDataPlan | None:
    """The validation data; None if there are none. Raises the same DataError on every rank.

    trained: a few training samples, whose schema the validation files must match if the same class reads both.
    """
    data = copy.copy(job.val_data)
    data.worker, data.num_workers, data.file_names = 0, 1, job.val_files
    if data.makes_batches:
        if not job.val_files and job.val_data is job.data:
            return None
        await run_on_all(transport, partial(some_batch, data) if transport.rank == 0 else lambda: None)
        return ValidationDataPlan(None, partial(GeneratorLoader, data))
    if not job.val_files and held_out is None:
        if job.val_data is not job.data:
            raise OptionsError(f"val_data: the {type(data).__name__} reads files, and there are none: give a val_list")
        return None
    data.schema = trained.schema if trained and type(job.val_data) is type(job.data) else None
    index = held_out or await count_files(transport, data, job.val_files, "--val-data")
    if job.classes is not None and held_out is None and index.samples:
        index = await run_on_all(transport, partial(of_classes, data, index, job.classes))
    sample = await run_on_all(transport, lambda: first_rows(data, enough(index, 1, "--val-data")))
    batch = max(data.batch_size, min(SAMPLES_TOGETHER, BYTES_TOGETHER // max(1, sample.bytes_each)))
    order = InOrder.of(index.samples, batch, block_size(data, index, sample))
    return ValidationDataPlan(index.samples, partial(IndexedLoader, data, index, order), sample)


def some_batch(data: Data) -> None:
    """Raises DataError if a generator yields no sample to validate on."""
    if first_batch(data) is None:
        raise DataError(f"generate_data() of {type(data).__name__} yields no sample to validate on")
