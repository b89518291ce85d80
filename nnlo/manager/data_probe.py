"""Inspects the data before training: number and form of the samples in each file, and a small batch to try.

Each rank inspects its share of the files. The results are shared, so each fault is reported only once.
"""

from __future__ import annotations

import copy
import os
import socket
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Any, TypeVar

import numpy as np
import torch

from nnlo.comm.agreement import all_gather_object, raise_on_all, run_and_broadcast, run_and_gather, run_on_all
from nnlo.comm.base import Transport
from nnlo.comm.virtual.local import LocalTransport
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.data.arrays.names import find_transposed
from nnlo.data.base import Arrays, Data, are_empty_labels, check_batches, count_batch, split_batch
from nnlo.data.cut import Shares, choose_probe_rows
from nnlo.data.datasets.batches import PyDatasetData
from nnlo.data.datasets.layout import BatchLayout
from nnlo.data.datasets.reading import Collations, PartKeys, Reading, has_getitems
from nnlo.data.datasets.samplers import digest_batches
from nnlo.data.datasets.wrappers import DatasetData, rows_of
from nnlo.data.h5 import H5Data
from nnlo.data.hdf5.limits import OPEN_FILES
from nnlo.data.hdf5.selection import OTHER_LAYOUTS, SCATTERED_SAMPLES, MissingDatasetError, common_missing_error
from nnlo.data.hdf5.unwritten import UNWRITTEN_FIX
from nnlo.data.index import SampleIndex
from nnlo.data.loader import Batch, adopt_batch, join_sides, take_samples
from nnlo.data.plan import ProbeBatch
from nnlo.data.schema import FileLayout, FileSummary, Schema
from nnlo.errors import DataError, FileSystemError, NnloError, OptionsError
from nnlo.io_errors import report_io_error, stat_file, suppress_bad_file, suppress_unless_io_error
from nnlo.logs import LOG
from nnlo.manager.order.file_lookup import digest_value, look_up_files
from nnlo.manager.order.separate_files import list_compared_files, refuse_repeats
from nnlo.manager.sharing import all_gather_tensors
from nnlo.model import user_code
from nnlo.tensors.structure import Inputs, list_arrays, map_tensors
from nnlo.text.formatting import pluralize
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.trained_rows import digest_file

T = TypeVar("T")

#: The number of bad files that an error message names.
_NAMED_FILES = 10
#: The number of samples to try the model on before training.
SAMPLE_ROWS = 2
#: How often samples that differ between ranks are read again, to tell whether they differ on one rank too.
_REREADS = 8
#: The labels of a list with more files than this are read during the inspection, up to these bytes in all.
_FEW_FILES = 16
_KEPT_LABEL_BYTES = 32 << 20
#: So few files are not inspected ahead: rank 0 opens them to look for virtual datasets and links.
_FILES_OF_RANK_ZERO = 3


@dataclass(frozen=True)
class Inspection:
    """What to take from each file while it is open, beyond its form, so that no rank has to open it again.

    Attributes:
        takes_labels: Whether the reader is to keep the labels of many small HDF5 files.
        takes_contents: Whether to take the digests by which later trainings recognize the files.
        known: The summaries of files that need no inspection, since they have had one.
        has_own_reader: Whether the files are scored by another reader than the training's, which may transpose them.
    """

    takes_labels: bool = False
    takes_contents: bool = False
    known: Mapping[str, FileSummary] = field(default_factory=dict)
    has_own_reader: bool = False

    @classmethod
    def of_training(cls, job: JobPlan) -> Inspection:
        """The inspection of a job's training files."""
        return cls(True, job.config.train_split is not None and job.identifies_files, job.find_inspected(job.data))

    @classmethod
    def of_validation(cls, job: JobPlan) -> Inspection:
        """The inspection of the files that a job scores."""
        return cls(known=job.find_inspected(job.val_data), has_own_reader=job.val_data is not job.data)


async def read_on_all(transport: Transport, read: Callable[[], T]) -> T:
    """Like `run_on_all`, but rank 0 and the first worker get one result if they share a process, and so the data.

    A read may change the user's data, as by a shuffle in place. They stay alike only if each process reads as often.
    """
    results: list[T] = []
    if isinstance(transport, LocalTransport) and transport.size == 2:
        results = await transport.share(results)
    elif (shared := await transport.create_in_process(lambda: results)) is not None:
        results = shared

    def read_once() -> T:
        if not results:
            results.append(read())
        return results[0]

    return await run_on_all(transport, read_once)


def reads_with_rank_zero(transport: Transport) -> bool:
    """Whether this rank makes the reads that only rank 0 needs, so that each process makes them once."""
    return transport.rank == 0 or not (transport.shares_process or isinstance(transport, VirtualTransport))


async def count_files(
    transport: Transport, data: Data, files: Sequence[str], flag: str, inspection: Inspection, warns: bool = True
) -> SampleIndex:
    """Inspect the files of a list, and return the index of their samples. Raises DataError on every rank.

    With `warns`, rank 0 warns of gaps that were never written.
    """
    summaries = await inspect_files(transport, data, files, flag, inspection)
    if files and (wrong := common_missing_error(files, [summary.absent for summary in summaries], flag)):
        await raise_on_all(transport, wrong)
    if any(summary.fault for summary in summaries):
        await raise_on_all(transport, DataError(_describe_faults(summaries, flag)))
    layouts = {file: summary.layout for file, summary in zip(files, summaries, strict=True)}
    if empty := [f"{file}: {layout.empty_rows}" for file, layout in layouts.items() if layout.empty_rows]:
        await raise_on_all(transport, DataError(f"{_join_first(empty)}: {UNWRITTEN_FIX} ({flag})"))
    plain = {file: each.identity for file, each in zip(files, summaries, strict=True) if not each.layout.sources}
    if len(plain) < len(layouts):
        await run_and_broadcast(transport, partial(refuse_repeats, files, data, plain, flag))
    unwritten = {file: layout.unwritten for file, layout in layouts.items() if layout.unwritten}
    if warns and unwritten and transport.rank == 0:
        texts = _join_first([f"{file}: {', '.join(texts)}" for file, texts in unwritten.items()])
        LOG.warning("%s: they are read as zeros: %s (%s)", texts, UNWRITTEN_FIX, flag)
    if data.schema:
        named = [(file, each.layout.names) for file, each in zip(files, summaries, strict=True) if each.samples]
        are_read_alike = isinstance(data, H5Data) and data.reads_stored_rows and not inspection.has_own_reader
        if are_read_alike and (fault := find_transposed(named, data.schema.names, data.schema.named_file)):
            await raise_on_all(transport, DataError(f"{fault} ({flag})"))
    index = SampleIndex.of(files, [summary.samples for summary in summaries])
    return replace(index, real_paths=tuple(summary.real_path for summary in summaries))


async def inspect_files(
    transport: Transport, data: Data, files: Sequence[str], flag: str, inspection: Inspection
) -> list[FileSummary]:
    """Inspect the files of a list on all ranks, compare them, and set `data.schema` to what they have in common.

    Returns a summary of each file. One that differs from an earlier file, or from a schema that `data` has already,
    has a fault. Empty files are not compared. Raises DataError on every rank if the ranks have different lists.
    """
    found = await _summarize_files(transport, data, files, flag, inspection)
    if isinstance(data, H5Data):
        data.keep_labels({file: each.labels for file, each in found.items() if each.labels is not None})
        data.keep_chunk_rows({file: rows for file, each in found.items() if (rows := each.layout.chunk_rows)})
    has_labels = any(each.samples and not each.layout.missing_labels for each in found.values())
    has_labels |= data.schema is not None and not data.schema.layout.missing_labels
    summaries = []
    for file in files:
        summary = found[file]
        if has_labels and summary.layout.missing_labels:
            missing = MissingDatasetError(file, *summary.layout.missing_labels)
            summary = replace(_summarize_missing(missing), real_path=summary.real_path)
        if summary.samples:
            try:
                schema = data.schema or Schema(file, summary.form, summary.layout)
                data.schema = schema.merge(file, summary.form, summary.layout)
            except DataError as error:
                summary = replace(summary, fault=str(error))
            else:
                data.schema.stamps.add(file, summary.layout.sources, summary.stamps)
                if summary.content != "":
                    data.schema.contents[file] = summary.content
        summaries.append(summary)
    return summaries


async def inspect_ahead(transport: Transport, job: JobPlan) -> JobPlan:
    """Return the job with summaries of the files that `separate_files` would have to open. Every rank must call this.

    The set-up takes these summaries over, so that each file is opened once. It also reports any fault, since a file
    that has one may yet be left out.
    """
    train_files, val_files = list_compared_files(job)
    if len(train_files) + len(val_files) <= _FILES_OF_RANK_ZERO:
        return job
    inspected = []
    inspector = None
    sides = ((job.data, train_files, Inspection.of_training), (job.val_data, val_files, Inspection.of_validation))
    for reader, files, plan_inspection in sides:
        if not (files and isinstance(reader, H5Data) and reader.reads_stored_rows):
            continue
        data = copy.copy(reader)
        try:
            found = await _summarize_files(transport, data, files, "", plan_inspection(job))
        except FileSystemError:
            raise
        except NnloError:  # on every rank, as for lists that differ between hosts
            found = {}
        sound = {file: summary for file, summary in found.items() if not summary.fault}
        if files is train_files and sound.keys() == set(files) and not reader.cached:
            inspector = data
        else:
            data.drop_handles()
        inspected.append((reader, sound))
    return job.add(inspected=tuple(inspected), inspector=inspector)


async def _summarize_files(
    transport: Transport, data: Data, files: Sequence[str], flag: str, inspection: Inspection
) -> dict[str, FileSummary]:
    """The summary of each file by itself, on all ranks. Each rank opens its share of the files that are not known."""
    await check_same_files(transport, files, flag)
    known = inspection.known
    shares = [[file for file in files[rank :: transport.size] if file not in known] for rank in range(transport.size)]
    label_bytes = _KEPT_LABEL_BYTES // len(files) if inspection.takes_labels and len(files) > _FEW_FILES else 0
    inspect = partial(_inspect_share, data, shares[transport.rank], label_bytes, inspection.takes_contents)
    own = await run_on_all(transport, inspect)
    by_rank = await all_gather_object(transport, [asdict(replace(each, labels=None)) for each in own])
    labels: Sequence[Sequence[Arrays | None]] = [[None] * len(share) for share in shares]
    if label_bytes and isinstance(data, H5Data):
        labels = await all_gather_tensors(transport, [each.labels for each in own])
    found: dict[str, FileSummary] = {}
    for file, fields, values in zip(chain(*shares), chain(*by_rank), chain(*labels), strict=True):
        if file not in found or fields["fault"]:  # a list may repeat a file
            found[file] = FileSummary(**{**fields, "layout": FileLayout(**fields["layout"]), "labels": values})
    sources = [source for each in found.values() for source in each.layout.sources]
    statuses = await look_up_files(transport, list(dict.fromkeys([*found, *sources])))
    for file, each in found.items():
        stamps = {path: statuses[path].stamp for path in (file, *each.layout.sources)}
        found[file] = replace(each, real_path=statuses[file].real_path, identity=statuses[file].identity, stamps=stamps)
    return {file: found[file] if file in found else known[file] for file in files}


def _inspect_share(data: Data, files: Sequence[str], label_bytes: int, takes_contents: bool) -> list[FileSummary]:
    """The summary of each file, with its labels if they take at most `label_bytes`."""
    summaries = []
    for file in files:
        summaries.append(_inspect(data, file, label_bytes, takes_contents))
        if isinstance(data, H5Data) and len(files) > OPEN_FILES:  # h5py closes a file slowly while many are open
            data.drop_handles()
    return summaries


def _inspect(data: Data, file: str, label_bytes: int, takes_content: bool) -> FileSummary:
    try:
        with report_io_error(file):
            samples, form = data.inspect_file(file)
            labels = None
            if label_bytes and isinstance(data, H5Data):
                with suppress_bad_file(file):  # the rank that needs these labels reports it
                    labels = data.read_small_labels(file, label_bytes)
            content = digest_file(data, file, samples) if takes_content and samples else ""
            return FileSummary(samples, form, data.describe_file(file), content=content, labels=labels)
    except FileSystemError:
        raise
    except MissingDatasetError as error:
        return _summarize_missing(error)
    except DataError as error:
        return FileSummary(fault=str(error))
    except OSError as error:
        return FileSummary(fault=f"{file}: {error.strerror or error}")


def _summarize_missing(error: MissingDatasetError) -> FileSummary:
    return FileSummary(fault=str(error), absent=(error.what, error.there, error.flag))


def _describe_faults(summaries: Sequence[FileSummary], flag: str) -> str:
    """The faults of the first bad files; of only one if the whole list has a layout that needs a reader of its own."""
    faults = [summary.fault for summary in summaries if summary.fault]
    if len(faults) > len(summaries) / 2 and all(fault.endswith(OTHER_LAYOUTS) for fault in faults):
        return f"{faults[0]} ({len(faults)} of {pluralize(len(summaries), 'file')} in {flag})"
    kinds = {summary.absent[0]: summary.fault for summary in reversed(summaries) if summary.absent}
    if kinds and all(summary.absent or summary.layout.missing_labels for summary in summaries):
        return f"{_join_first(sorted(kinds.values()))}: no file of {flag} has all datasets; {SCATTERED_SAMPLES}"
    return f"{_join_first(faults)}: correct the list ({flag}) or the files"


def _join_first(texts: Sequence[str]) -> str:
    more = [f"and {len(texts) - _NAMED_FILES} more files"] if len(texts) > _NAMED_FILES else []
    return "; ".join([*texts[:_NAMED_FILES], *more])


def read_first_rows(
    data: Data, index: SampleIndex, shares: Shares = (1,), reading: Reading | None = None
) -> ProbeBatch:
    """The first few samples; of a dataset a part of a batch by `shares`, since its code may count on that size.

    If the `reading` collates micro-batches apart, they are a micro-batch.
    """
    if isinstance(data, DatasetData):
        with user_code(f"reading a batch of {type(data.dataset).__name__}"):
            batch, samples = _read_first_part(data, list_first_rows(data, index), shares, reading)
            return _make_probe(data, *split_batch(batch), samples)
    x, y = index.read(data, 0, min(SAMPLE_ROWS, index.samples))
    if are_empty_labels(y):  # a step that expects (x, y) would take two rows for such a pair
        x, y = index.read(data, 0, min(SAMPLE_ROWS + 1, index.samples))
    names = data.list_feature_members() if isinstance(x, list) else ()
    return ProbeBatch(x, y, data.schema, feature_names=names)


def _read_first_part(data: DatasetData, keys: Any, shares: Shares, reading: Reading | None) -> tuple[Any, int]:
    """A micro-batch or a part of the batch with these keys, and its size. One without any sample is passed over."""
    part = choose_probe_rows(len(keys), shares)
    if reading is None or not reading.has_own_collation:
        return data.read_batch(keys[part], 0), len(keys[part])
    whole = slice(0, len(keys))
    for rows in [*(reading.cut(len(keys)) if reading.size else [part]), whole]:
        # A collate_fn that fails on some of the samples gets the whole batch, which shows any other error again.
        may_fail = rows != whole and not reading.is_fixed
        with suppress_unless_io_error("collating a batch") if may_fail else nullcontext():
            collations: Collations = data.read_batch(PartKeys(keys, rows, replace(reading, size=None), 0), 0)
            if collations.batches:
                break
    return collations.batches[0], collations.rows[0].stop


def choose_reading(job: JobPlan, data: DatasetData, is_for_team: bool = False) -> Reading | None:
    """How to read a dataset; None if no sample needs a seed, and the batches are cut by their rows if at all."""
    ranks = job.config.ranks
    has_own_collation = data.takes_batches or not data.stacks_samples
    if data.indexes_arrays or not (job.splits_batches or is_for_team or (ranks.micro_batch and has_own_collation)):
        return None
    reads_apart = (has_own_collation or ranks.fixed_micro_batches) and not job.collates_whole
    size = ranks.micro_batch if reads_apart else None
    reading = Reading(job.splits_batches, has_own_collation, data.takes_batches, has_getitems(data.dataset), size)
    return replace(reading, is_fixed=ranks.fixed_micro_batches, is_for_team=is_for_team)


def cut_first_batch(
    data: DatasetData, index: SampleIndex, whole: ProbeBatch, shares: Shares, layout: BatchLayout
) -> ProbeBatch:
    """A part of the first batch, which is collated `whole`. Raises OptionsError if it cannot be cut."""
    samples = whole.batch.samples if whole.batch else len(list_first_rows(data, index))
    part = cut_sample(whole, samples, shares, layout)
    layout.require_rows(join_sides(whole.x, whole.y), samples)
    return part


def cut_sample(whole: ProbeBatch, samples: int, shares: Shares, layout: BatchLayout) -> ProbeBatch:
    """A worker's part of a batch. Raises OptionsError unless the batch can be cut as one of `samples` samples."""
    part = take_samples(Batch(whole.x, whole.y, samples), choose_probe_rows(samples, shares), layout)
    return replace(whole, x=part.x, y=part.y, batch=whole.batch and part)


def has_sample_rows(batch: Batch) -> bool:
    """Return whether the first axis of every array in the batch has one entry for each sample."""
    return all(array.shape[:1] == (batch.samples,) for array in list_arrays([batch.x, batch.y]))


def repeat_rows(batch: Batch, positions: Sequence[int]) -> Batch:
    """The samples at these positions of a batch that `has_sample_rows`. After its last sample, it begins again."""
    rows = torch.tensor(positions, device="cpu") % batch.samples
    with torch.enable_grad():  # which keeps `requires_grad`
        x, y = map_tensors((batch.x, batch.y), lambda tensor: tensor[rows])
    return Batch(x, y, len(positions))


def list_first_rows(data: DatasetData, index: SampleIndex) -> Any:
    """The keys of the samples in a first batch."""
    if data.sampler:
        return data.sampler.batches(0)[0]
    return rows_of([span[1:] for span in index.parts(0, min(data.batch_size, index.samples))])


def read_batches(data: Data) -> Iterator[ProbeBatch]:
    """The batches of a user's generator that are not empty."""
    for x, y in data.checked_batches():
        if count_batch(x, y):
            yield _make_probe(data, x, y)


def read_first_batch(data: Data) -> ProbeBatch | None:
    """The first batch of a user's generator that is not empty; None if there is none."""
    return next(read_batches(data), None)


def make_part_probe(data: Data, collations: Collations) -> ProbeBatch:
    """The samples of the first micro-batch of a stream's part."""
    x, y = next(check_batches(data, collations.batches))
    return _make_probe(data, x, y, collations.rows[0].stop)


def _make_probe(data: Data, x: Any, y: Any, samples: int | None = None) -> ProbeBatch:
    names = data.sample_keys.features if data.sample_keys and isinstance(x, Inputs) else ()
    if not data.keeps_types:
        return ProbeBatch(x, y, feature_names=names)
    batch = adopt_batch(join_sides(x, y), samples)
    return ProbeBatch(batch.x, batch.y, batch=batch, feature_names=names if batch.x is x else ())


async def count_dataset(transport: Transport, data: DatasetData, flag: str, may_read: bool = True) -> SampleIndex:
    """The index of a dataset's samples. Raises DataError on every rank if it is empty or differs between ranks.

    Without `may_read`, ranks are compared only by the length of the dataset and the indices of a `Subset`.
    """
    name = type(data.dataset).__name__

    def describe() -> list[Any]:
        with user_code(f"{flag}: counting the samples of {name}"):
            place = f"{socket.gethostname()} {os.getpid()} {id(data.dataset)}"
            rows = None if may_read or data.subset_rows is None else digest_batches([data.subset_rows])
            return [place, data.count_epoch_samples(), data.sampler and data.sampler.digest(0), rows]

    ranks = transport.job_ranks
    places, counts, digests, subsets = zip(*await run_and_gather(transport, describe), strict=True)
    may_read = may_read and bool(_find_other(places))
    sizes = list(zip(counts, subsets, strict=True))
    fault = None
    if data.sampler and (rank := _find_other(digests)):
        fault = (
            f"the {data.sampler.name} of rank {ranks[rank]} draws other batches than the sampler of rank {ranks[0]}, "
            "and nnlo shards the batches itself: give every rank the whole dataset and the same sampler, with the "
            "same seed"
        )
    elif not counts[0]:
        fault = f"the {name} has no sample"
    elif rank := _find_other(sizes) or (may_read and await compare_samples(transport, data, name)):
        fault = (
            f"rank {ranks[rank]} has other samples than rank {ranks[0]}, and nnlo shards them itself: give every rank "
            "all of them, and seed what makes or splits them, as with "
            "random_split(..., generator=torch.Generator().manual_seed(0))"
        )
    await raise_on_all(transport, DataError(f"{flag}: {fault}") if fault else None)
    order = "shuffled" if data.shuffles else "in order"
    return SampleIndex.of([f"{name}, {data.sampler.name if data.sampler else order}"], [counts[0]])


def _find_other(by_rank: Sequence[Any]) -> int:
    """The first rank whose value is not that of rank 0; 0 if there is none."""
    return next((rank for rank, value in enumerate(by_rank) if value != by_rank[0]), 0)


async def compare_samples(transport: Transport, data: DatasetData | PyDatasetData, name: str) -> int:
    """The first rank that has other samples than rank 0, judging by a few; 0 if there is none.

    Parts of a sample that change each time it is read, as with a random generator of the dataset's own, do not count.
    """

    def read(times: int) -> list[Any]:
        with user_code(f"reading a sample of {name}"):
            return [data.take_fingerprints() for _ in range(times)]

    for times in (1, _REREADS):
        # The axes are ranks, readings, samples, and parts of a sample.
        numbers = np.array(await all_gather_object(transport, await read_on_all(transport, partial(read, times))))
        is_stable = np.isclose(numbers, numbers[:, :1], rtol=1e-4).all(axis=(0, 1, 2))
        is_same = np.isclose(numbers, numbers[:1], rtol=1e-4)[..., is_stable].all(axis=(1, 2, 3))
        if is_same.all():
            break
    return int(is_same.argmin())


@contextmanager
def add_data_hint(schema: Schema | None) -> Iterator[None]:
    """A context that adds the files' hint to an OptionsError: another way of reading them that may be meant."""
    try:
        yield
    except OptionsError as error:
        if schema and schema.layout.missing_labels:
            missing = MissingDatasetError(schema.file, *schema.layout.missing_labels)
            cause = f"the batch is the features alone, since {missing}"
            raise DataError(f"{error}; {cause}; {SCATTERED_SAMPLES}") from error
        if schema is None or not schema.layout.hint:
            raise
        raise OptionsError(f"{error}; in {schema.file}, {schema.layout.hint}") from error


async def check_same_files(transport: Transport, files: Sequence[str], flag: str) -> None:
    """Raise DataError on every rank unless all ranks list files of the same names and sizes, in the same order.

    The files must agree since only one host reads each file to count its samples. The folders may differ, as on local
    disks. `flag` names the option in the message.
    """
    names = [os.path.basename(file) for file in files]
    by_rank = await all_gather_object(transport, [len(files), digest_value(names), socket.gethostname()])
    counts, _, hosts = zip(*by_rank, strict=True)
    if odd_rank := _find_other([entry[:2] for entry in by_rank]):
        ranks = transport.job_ranks
        fault = (
            f"rank {ranks[odd_rank]} has a list of {counts[odd_rank]} files, "
            f"which differs from the list of rank {ranks[0]}, which has {counts[0]}"
        )
        await raise_on_all(transport, DataError(f"{flag}: {fault}: give all hosts the same files in the same order"))
    if len(set(hosts)) > 1:
        await check_same_sizes(transport, hosts, files, flag)


async def check_same_sizes(transport: Transport, hosts: Sequence[str], files: Sequence[str], flag: str) -> None:
    """Raise DataError on every rank if a file has different sizes on two hosts; `hosts` has each rank's host.

    The ranks of a host divide the files among them, in the same way on every host.
    """
    host = hosts[transport.rank]
    shares = min(Counter(hosts).values())
    local_rank = hosts[: transport.rank].count(host)
    own_files = files[local_rank::shares] if local_rank < shares else []
    # A file may be missing, as when a user's `Data` class reads something else.
    sizes = [None if status is None else status.st_size for status in map(stat_file, own_files)]
    local_ranks, digests = zip(*await all_gather_object(transport, [local_rank, digest_value(sizes)]), strict=True)
    first = [local_ranks.index(number) for number in local_ranks]
    odd_rank = next((rank for rank, digest in enumerate(digests) if digest != digests[first[rank]]), None)
    if odd_rank is None:
        return
    other = first[odd_rank]
    other_sizes = (await all_gather_object(transport, sizes if transport.rank == other else None))[other]
    fault = None
    if transport.rank == odd_rank:
        file, own_size, size = next(row for row in zip(own_files, sizes, other_sizes, strict=True) if row[1] != row[2])
        fault = DataError(
            f"{flag}: {file} {_describe_size(own_size)} on {host}, and {_describe_size(size)} on {hosts[other]}: "
            "give all hosts the same files"
        )
    await raise_on_all(transport, fault)


def _describe_size(size: int | None) -> str:
    return "is missing" if size is None else f"has {size:,} bytes"
