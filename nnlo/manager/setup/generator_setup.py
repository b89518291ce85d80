"""Plans the batches of a user's generator or IterableDataset, which each worker runs itself."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, islice
from typing import Any, TypeGuard

import numpy as np

from nnlo.combinations import OWN_SHARDS, refuse
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_and_gather, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.base import Data, count_batch, count_epoch_samples
from nnlo.data.batches.stream_loader import StreamPartsLoader
from nnlo.data.batches.stream_parts import PartCollation, take_no_rows
from nnlo.data.cut import Shares, choose_probe_rows
from nnlo.data.datasets.batches import PyDatasetData
from nnlo.data.datasets.layout import FIRST_BATCHES, BatchLayout, fits
from nnlo.data.datasets.micro_batches import has_rows
from nnlo.data.datasets.order_digest import OrderDigest, fingerprint, has_same_samples, summarize_samples
from nnlo.data.datasets.reading import Reading
from nnlo.data.datasets.self_sharding import depends_on_worker
from nnlo.data.datasets.wrappers import IterableData
from nnlo.data.loader import GeneratorLoader, RewindingGeneratorLoader, RowsLoader, join_sides, mix_seed
from nnlo.data.order.first_pass import ClassWatcher, CountWatcher, EndlessWatcher, PassWatcher, list_classes
from nnlo.data.order.replay_check import ReplayCheck
from nnlo.data.plan import BatchRange, LoaderFactory, ProbeBatch, TrainingDataPlan, ValidationDataPlan, ValidationSource
from nnlo.data.scheduler import UNBOUNDED, BatchLocator
from nnlo.data.sources import list_own_files
from nnlo.errors import DataError, NnloError, OptionsError
from nnlo.io_errors import suppress_unless_io_error
from nnlo.logs import LOG
from nnlo.manager.data_probe import (
    compare_samples,
    cut_sample,
    make_part_probe,
    read_batches,
    read_first_batch,
    read_on_all,
)
from nnlo.manager.order.generator_state import copy_with_own_list, has_own_generator, share_object, watch_loader
from nnlo.manager.setup.held_generators import HeldStates, choose_evaluation_loader, find_generators, keep_stream_state
from nnlo.runtime.rng import fingerprint_torch_rng, has_random_draws, isolated_rng
from nnlo.runtime.worker_info import WorkerContext, WorkerInfo
from nnlo.training.config.scored_set import VALIDATION_SET
from nnlo.training.default_mode import NeedsDownpour
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed

_OTHER_BATCHES = "the training data yield other batches on each worker"
_RANK_SHARDS = (
    "the training data yield other samples on each rank, as after a shard by the MPI rank, so some would never be "
    "trained on: choose them by the id and num_workers of nnlo.get_worker_info(); for a simulator that is seeded by "
    "the rank, set shards_itself = True"
)
#: See `summarize_samples`.
_Summary = list[list[int]]
#: How often a generator of files begins again, if the set-up does not read a whole pass.
_RESTARTS = 4
_GROUP_ADVICE = "let it yield all samples (in webdataset, nodesplitter=None), or give --collective-backend mpi"


@dataclass
class _GeneratorProbe:
    """What a worker finds out by running the user's batch generator before training.

    Attributes:
        sample: The first batch; None if there is none.
        in_turn: Whether all workers see the same batches, and so take them round-robin or split each batch.
        shards_files: Whether the generator has read its share of the files for its first batch.
        samples: The number of samples in an epoch.
        order: A checksum of the sample order, if the order has to be the same on all workers.
        needs_stream: Whether the generator needs its own random state: it uses torch's RNG, as training does, or
            its order has to be the same on all workers.
        draws: Whether it draws from any global generator.
        part: If ranks share each batch, a rank's part of the first batch.
        first_samples: The samples of that batch, if each worker collates its own.
        layout: Where the samples lie in the arrays of a batch, if batches are cut by their rows.
        whole_reason: Why they cannot be cut, and the cure; else empty.
    """

    sample: ProbeBatch | None = None
    in_turn: bool = False
    shards_files: bool = False
    samples: int = 0
    order: int | None = None
    needs_stream: bool = False
    draws: bool = False
    part: ProbeBatch | None = None
    first_samples: Sequence[Any] = ()
    layout: BatchLayout | None = None
    whole_reason: str = ""


async def plan_generator(
    transport: Transport, job: JobPlan, data: Data, unsharded: Data, checks_balance: bool
) -> TrainingDataPlan:
    """Return the plan by which each worker runs the user's batch generator, after counting an epoch's samples.

    `data` is this rank's copy of the generator's object, and `unsharded` a copy that reads all files. With
    `checks_balance`, a worker whose files have only one class gets a warning. Raises NnloError on every rank.
    """
    if job.splits_batches:
        return await _plan_split_generator(transport, job, unsharded, data.worker)
    data.file_names = job.train_files[data.worker :: data.num_workers]
    await _begin_first_epoch(transport, job, data)
    data, starts = await share_object(transport, job, data)
    unread = HeldStates(find_generators({"data": data}).values())
    is_worker = job.topology.nodes[transport.rank].worker
    probe = await _probe_on_workers(transport, job, data)
    await watch_loader(transport, job, starts)
    size = count_batch(probe.sample.x, probe.sample.y) if probe.sample else 1
    by_rank = await all_gather_object(transport, [probe.in_turn, probe.samples, probe.order, probe.needs_stream, size])
    in_turn, counts, orders, need_streams, sizes = zip(*(by_rank[lead] for lead in job.topology.leads), strict=True)
    samples = counts[0] if in_turn[0] else sum(counts)
    await _require_samples(transport, data, samples)
    distinct_orders = set(orders) - {None}
    if len(distinct_orders) > 1:
        await _refuse_different_orders(transport, job, data, probe.samples)
    turn = (0, 1)
    seed = derive_seed(job.seed, SeedPurpose.SHUFFLE, data.worker)
    if probe.in_turn:
        turn = (data.worker, data.num_workers)
        seed = derive_seed(job.seed, SeedPurpose.SHUFFLE, 0)
    epoch_seed = partial(mix_seed, seed) if any(need_streams) else None
    loader = partial(GeneratorLoader, turn=turn, epoch_seed=epoch_seed)
    digests: dict[int, int] = {}
    step_samples = max(sizes)
    if in_turn[0]:
        step_samples *= data.num_workers
    locator = BatchLocator(data.worker, data.num_workers, -(-max(counts) // step_samples))
    if is_worker:
        measured = BatchRange(partial(loader, copy_with_own_list(data), locator=locator))
    else:
        measured = BatchRange(partial(choose_evaluation_loader(data, seed), unsharded, epoch_seed=epoch_seed))
    # A generator that shards itself may rely on drawing what the other workers draw.
    has_own_order = starts and probe.draws and probe.shards_files and not data.shards_itself
    watchers = [
        *watch_count(transport, job, data, probe.sample, counts[:1] if in_turn[0] else counts),
        *await watch_classes(transport, job, data, probe.sample if probe.shards_files else None, checks_balance),
    ]
    replay_check = ReplayCheck()
    make_loader = partial(
        loader,
        data,
        keeps_reading_thread=probe.in_turn and not probe.draws,
        locator=locator,
        digests=digests if len(distinct_orders) == 1 else None,
        numpy_seed=partial(mix_seed, seed) if has_own_order else None,
        starts=starts,
        replay_check=replay_check,
        watchers=watchers,
    )
    plan = TrainingDataPlan(
        samples,
        (UNBOUNDED,) * len(counts),
        1,
        probe.sample,
        make_loader,
        measured,
        locator=locator,
        generated_batches=-(-samples // max(sizes)),
        generated_size=max(sizes),
        is_replicated=in_turn[0],
        digest_order=digests.get,
        rewind=unread.restore,
        epoch_starts=starts,
        replay_check=replay_check,
    )
    return await _cut_for_teams(transport, job, plan, probe) if job.has_teams else plan


async def _reject_own_shards(transport: Transport, job: JobPlan, fault: str) -> None:
    """Raise NeedsDownpour on every rank, or an OptionsError if the user has asked for split batches."""
    if job.algo.is_mode_open:
        raise NeedsDownpour("training data that differ between the workers")
    await run_on_all(transport, partial(refuse, OWN_SHARDS, fault=fault))


async def _plan_split_generator(transport: Transport, job: JobPlan, data: Data, worker: int) -> TrainingDataPlan:
    """Return the data plan for `split_batches`: each worker runs the whole generator, and keeps its part of a batch."""
    await _begin_first_epoch(transport, job, data)
    data, starts = await share_object(transport, job, data)
    unread = HeldStates(find_generators({"data": data}).values())
    if data.shards_itself and not isinstance(data, PyDatasetData):
        await _reject_own_shards(transport, job, "the training data have shards_itself = True")
    is_worker = job.topology.nodes[transport.rank].worker
    probe = await _probe_on_workers(transport, job, data)
    await watch_loader(transport, job, starts)
    by_rank = await all_gather_object(transport, [probe.samples, probe.order, probe.needs_stream, probe.whole_reason])
    first, *others = (by_rank[lead] for lead in job.topology.leads)
    if any(other != first for other in others):
        await _reject_own_shards(transport, job, f"{_OTHER_BATCHES}, as with an unseeded generator")
    samples, _, needs_stream, whole_reason = first
    await _require_samples(transport, data, samples)
    workers = job.topology.workers
    batches = -(-samples // data.batch_size)
    seed = derive_seed(job.seed, SeedPurpose.SHUFFLE, 0)
    epoch_seed = partial(mix_seed, seed) if needs_stream else None
    turn = (worker, workers) if is_worker else (0, 1)
    loader = GeneratorLoader if is_worker else choose_evaluation_loader(data, seed)
    measured = BatchRange(partial(loader, copy_with_own_list(data), turn=turn, epoch_seed=epoch_seed))
    replay_check = ReplayCheck()
    if probe.layout:
        probe.layout.warns = worker == 0  # the probe's copy of the data takes every worker for the first
    is_cut_by_rows = bool(probe.layout or whole_reason)
    whole_loader: Callable[..., GeneratorLoader] = RewindingGeneratorLoader
    if _has_own_collation(data):
        whole_loader = partial(StreamPartsLoader, reading=_choose_stream_reading(job, is_cut_by_rows))
    digests: dict[int, int] = {}
    make_whole = partial(
        whole_loader,
        data,
        epoch_seed=epoch_seed,
        keeps_reading_thread=probe.in_turn and not probe.draws,
        locator=BatchLocator(0, 1, batches),
        starts=starts,
        replay_check=replay_check,
        watchers=watch_count(transport, job, data, probe.sample, [samples]),
        digests=digests if workers > 1 else None,
    )
    make_loader: LoaderFactory = partial(RowsLoader, make_whole, probe.layout) if is_cut_by_rows else make_whole
    return TrainingDataPlan(
        samples,
        (UNBOUNDED,),
        1,
        probe.part or probe.sample,
        make_loader,
        measured,
        locator=BatchLocator(worker, workers, batches),
        whole_reason=whole_reason,
        first_batch=probe.sample if probe.layout else None,
        first_samples=() if is_cut_by_rows else probe.first_samples,
        generated_batches=batches,
        is_replicated=True,
        digest_order=digests.get,
        rewind=unread.restore,
        epoch_starts=starts,
        replay_check=replay_check,
    )


def collate_stream_whole(job: JobPlan, plan: TrainingDataPlan, warns: bool) -> TrainingDataPlan:
    """Return the plan of a stream with loaders that collate each batch whole. Planning anew would read it again."""
    if getattr(plan.make_loader, "func", None) is RowsLoader:
        return plan
    make_whole = partial(plan.make_loader, reading=_choose_stream_reading(job, True))  # type: ignore[call-arg]
    layout = BatchLayout("let collate_fn return a row for each sample", warns=warns)
    return replace(plan, make_loader=partial(RowsLoader, make_whole, layout))


def _has_own_collation(data: Data) -> TypeGuard[IterableData]:
    return isinstance(data, IterableData) and data.has_own_collation


def _choose_stream_reading(job: JobPlan, collates_whole: bool) -> Reading:
    """Return how a stream's samples are collated. Micro-batches are rows of the collated part, if that has rows."""
    ranks = job.config.ranks
    return Reading(
        is_seeded=True,
        has_own_collation=True,
        takes_batches=False,
        has_getitems=True,
        size=None if collates_whole else ranks.micro_batch,
        is_fixed=ranks.fixed_micro_batches,
        cuts_rows=not ranks.fixed_micro_batches,
    )


async def _require_samples(transport: Transport, data: Data, samples: int) -> None:
    if samples < 1:
        fault = f"generate_data() of {type(data).__name__} yields no sample: it must yield (x, y) batches"
        await raise_on_all(transport, DataError(fault))


async def follow_torch_group(
    transport: Transport, job: JobPlan, plan: TrainingDataPlan, is_member: bool
) -> TrainingDataPlan:
    """Return the data plan, changed so that nnlo does not shard a stream that shards itself by torch.distributed.

    Every rank must call this, once the workers' process group exists; `is_member` says whether this rank is in it.

    Raises:
        OptionsError: On every rank, if a stream fails in the group, or shards itself where all of it is needed.
    """

    def read_validation(data: IterableData) -> list[list[float]]:
        # Rank 0 has read it more often than the others, so one that counts its passes must not seem repeatable.
        with _trial_in_group(data, "validation"):
            return [_fingerprint_first_batch(data, 0) for _ in range(2)]

    def read_training(data: IterableData) -> list[list[float]]:
        fingerprints = []
        for _ in range(2):
            with _trial_in_group(data, "training"):
                fingerprints.append(_fingerprint_first_batch(data, 0))
        return fingerprints

    async def gather(read: Callable[[IterableData], list[list[float]]], data: Data | None) -> list[list[list[float]]]:
        """Two fingerprints of the first batch from each member; none if `data` is no stream."""
        found = await run_and_gather(transport, lambda: is_member and isinstance(data, IterableData) and read(data))
        return list(filter(None, found))

    def is_sharded(found: list[list[list[float]]]) -> bool:
        return bool(found) and all(first == again for first, again in found) and not np.allclose(found, found[0])

    has_own_validation = job.config.ranks.master_trains and job.val_data is not job.data
    if has_own_validation and is_sharded(await gather(read_validation, job.val_data)):
        fault = "the validation stream shards itself with torch.distributed, but rank 0 reads it alone"
        await raise_on_all(transport, OptionsError(f"{fault}: {_GROUP_ADVICE}"))
    if not plan.generated_batches:
        return plan
    found = await gather(read_training, job.data)
    shards = is_sharded(found)
    if shards and job.splits_batches:
        fault = f"{_OTHER_BATCHES}, as with webdataset unless it has nodesplitter=None"
        await _reject_own_shards(transport, job, fault)
    if shards or (found and job.data.shards_itself and not np.allclose(found, found[0])):
        await run_on_all(transport, lambda: _show_group(job.data) if is_member else None)
    if shards:
        return replace(plan, make_loader=partial(plan.make_loader, turn=(0, 1), digests=None))  # type: ignore[call-arg]
    return plan


@contextmanager
def _trial_in_group(data: IterableData, name: str) -> Iterator[None]:
    """A context for reads that show what a stream does once it sees the process group.

    A job without a group does not make these reads, so they must not change the order of later passes.

    Raises:
        OptionsError: If the stream fails, which it has not done before the group existed.
    """
    try:
        with data.processes.trying_group(), keep_stream_state(data.stream):
            yield
    except (NnloError, OSError):
        raise
    except Exception as error:
        reason = str(error).partition("\n")[0] or type(error).__name__
        fault = f"the {name} stream fails once nnlo has started torch.distributed ({reason})"
        raise OptionsError(f"{fault}: {_GROUP_ADVICE}") from error


def _show_group(data: Data) -> None:
    if isinstance(data, IterableData):
        data.processes.show_group()


def _as_worker(data: Data) -> WorkerContext:
    """Return a context in which `get_worker_info()` reports the worker that `data` belongs to."""
    return WorkerContext(WorkerInfo, data.worker, data.num_workers)


def _fingerprint_first_batch(data: Data, worker: int) -> list[float]:
    """Return a fingerprint of the first batch that `data` yields, under a fixed seed, when run as `worker`."""
    with isolated_rng(0), WorkerContext(WorkerInfo, worker, data.num_workers):
        sample = read_first_batch(data)
    return fingerprint(sample and (sample.x, sample.y))


async def _begin_first_epoch(transport: Transport, job: JobPlan, data: Data) -> None:
    """Set the dataset to epoch 0. Raise DataError on every rank if a Keras `PyDataset` then differs between ranks."""
    if isinstance(data, PyDatasetData) and not job.earlier.has_unseeded_order:
        data.seed = derive_seed(job.seed, SeedPurpose.SHUFFLE)
    if hasattr(data, "set_epoch") and not has_own_generator(data):  # else `share_object` does so, once in a process
        await run_on_all(transport, partial(data.set_epoch, 0))
    if not isinstance(data, PyDatasetData):
        return
    first = await all_gather_object(transport, data.first_fingerprint)
    compare = partial(compare_samples, transport, data, data.class_name)
    differs = job.topology.workers > 1 and not np.allclose(first, first[0]) and await compare() > 0
    if differs or not job.earlier.has_unseeded_order:  # Keras too calls on_epoch_end before the first epoch
        await run_on_all(transport, data.reshuffle)
    if differs and await compare():  # an on_epoch_end that makes the order anew has made it the same on all ranks
        fault = (
            f"{data.class_name} has other batches on each rank, as after a shuffle without a seed, so each epoch would "
            f"miss some samples and repeat others: give every rank all samples, and write random.seed(0); "
            "np.random.seed(0); torch.manual_seed(0) before you create the dataset"
        )
        await raise_on_all(transport, DataError(fault))


async def _probe_on_workers(transport: Transport, job: JobPlan, data: Data) -> _GeneratorProbe:
    """Try the user's generator on each worker, and return this rank's findings. Every rank must call this.

    Shuffling of a Keras `PyDataset` is turned on only afterwards, so that the trial sees its short batch last.
    """
    has_worker = job.topology.nodes[transport.rank].worker or transport.shares_process
    probe = await read_on_all(transport, partial(_probe_generator, job, data) if has_worker else _GeneratorProbe)
    if data.awaits_batch_size:
        data.batch_size = job.data.batch_size = max(await all_gather_object(transport, data.batch_size))
    if isinstance(data, PyDatasetData):
        data.shuffles = not job.config.keeps_order
    if transport.size > 1:
        await _compare_inputs(transport, job, data, probe)
    return probe


async def _refuse_different_orders(transport: Transport, job: JobPlan, data: Data, samples: int) -> None:
    """Raise DataError if the workers get the same samples in different orders, or each a shard of its own.

    Different samples are allowed if a generator makes them anew in each pass.
    """
    summaries = await _summarize_passes(transport, data, job.topology.leads, samples)
    if has_same_samples(summaries):
        fault = (
            f"{type(data).__name__} yields other batches on each worker, so taking them in turn would lose samples: "
            "shuffle with the global generator of torch, numpy or random, not with an unseeded generator, and start "
            "from the same order on all ranks; if each worker has samples of its own, set shards_itself = True"
        )
        await raise_on_all(transport, DataError(fault))
    await _refuse_repeated_shards(transport, data, job.topology.leads, samples, summaries)


async def _compare_inputs(transport: Transport, job: JobPlan, data: Data, probe: _GeneratorProbe) -> None:
    """Raise DataError for shards by the MPI rank that the workers' orders do not show.

    A single worker is compared with rank 0. Several may have the same labels, as in data that are sorted by class.
    """
    is_comparable = probe.in_turn and not (data.reads_files or data.shards_itself or isinstance(data, PyDatasetData))
    own = probe.sample and is_comparable and [probe.order, probe.samples, fingerprint((probe.sample.x, probe.sample.y))]
    is_alone = job.topology.workers == 1 and transport.shares_process  # rank 0 then has the worker's data
    by_rank = await all_gather_object(transport, not is_alone and own)
    ranks = [0, *job.topology.leads][-2:]
    first, last = (by_rank[rank] for rank in ranks)
    if not last or ranks[0] == ranks[1]:
        return
    order, samples, first_batch = last

    def repeats_batch(rank: int) -> bool | None:
        """On this rank, whether it reads the first batch of the last worker; None on others, and if it cannot read."""
        found: list[ProbeBatch | None] = []
        if transport.rank == rank:
            with suppress(Exception), _keep_state(data), _as_worker(data):
                has_random_draws(lambda: found.append(read_first_batch(data)))
        return next((bool(np.allclose(fingerprint((one.x, one.y)), first_batch)) for one in found if one), None)

    if job.topology.workers == 1:
        is_suspect = False in await run_and_gather(transport, partial(repeats_batch, 0))
    else:  # inputs that are augmented at random differ too, but do not repeat
        differs = bool(first) and order is not None and first[0] == order and not np.allclose(first[2], first_batch)
        is_suspect = differs and True in await run_and_gather(transport, partial(repeats_batch, ranks[1]))
    if is_suspect:
        summaries = [[inputs, []] for inputs, _ in await _summarize_passes(transport, data, ranks, samples)]
        if not has_same_samples(summaries):
            await _refuse_repeated_shards(transport, data, ranks, samples, summaries)


async def _refuse_repeated_shards(
    transport: Transport, data: Data, ranks: Sequence[int], samples: int, summaries: Sequence[_Summary]
) -> None:
    """Raise DataError if each of the `ranks`, whose `summaries` differ, gets its own samples in a further pass too."""
    with _keep_state(data):
        again = await _summarize_passes(transport, data, ranks, samples)
    if all(map(has_same_samples, zip(summaries, again, strict=True))):
        await raise_on_all(transport, DataError(_RANK_SHARDS))


async def _summarize_passes(transport: Transport, data: Data, ranks: Sequence[int], samples: int) -> list[_Summary]:
    """Return what the first `samples` are on each of these ranks. A generator with its own count may have no end."""

    def read_epoch() -> Iterator[tuple[Any, Any]]:
        left = samples
        for x, y in data.checked_batches():
            yield x, y
            left -= count_batch(x, y)
            if left <= 0 and has_own_count(data):
                return

    def summarize() -> _Summary | None:
        if transport.rank not in ranks:
            return None
        with isolated_rng(0), _as_worker(data):
            return summarize_samples(read_epoch())

    by_rank = await run_and_gather(transport, summarize)
    return [by_rank[rank] for rank in ranks]


def _keep_state(data: Data) -> AbstractContextManager[None]:
    """Return a context for a read that most jobs do not make, and that must not change the order of later passes."""
    return keep_stream_state(data.stream if isinstance(data, IterableData) else data)


def _probe_generator(job: JobPlan, data: Data) -> _GeneratorProbe:
    """Try the user's generator under a fixed seed; return its first batch, epoch size, and how to shard it."""
    probe = _GeneratorProbe()

    def run() -> None:
        before = fingerprint_torch_rng()
        with _as_worker(data):
            _inspect_generator(job, data, probe)
        probe.needs_stream = fingerprint_torch_rng() != before

    probe.draws = has_random_draws(run)
    # A probe without a draw proves nothing: the generator may first draw after its pass, or in a later epoch.
    if probe.in_turn and (probe.draws or data.num_workers > 1 or job.splits_batches):
        probe.needs_stream = True
    return probe


def _plan_parts(job: JobPlan, data: Data, probe: _GeneratorProbe) -> None:
    """Find out how split batches are divided: by their samples, by their rows, or not at all; and count an epoch."""
    assert probe.sample is not None
    shares = job.config.ranks.first_shares(job.topology.workers)
    if _has_own_collation(data):
        if not job.collates_whole:
            with suppress_unless_io_error("collating a batch"):  # a collate_fn may count on the size of its batch
                _count_by_samples(job, data, probe, shares)
                return
        _count_by_samples(job, data, probe, None)
    try:
        layout = _find_full_batch(job, data, probe)
        if not _has_own_collation(data):
            _count_epoch(data, probe, lambda x, y: layout.count(join_sides(x, y), count_batch(x, y)))
        probe.part = cut_sample(probe.sample, min(probe.samples, data.batch_size), shares, layout)
        probe.layout = layout
    except OptionsError as refusal:
        _require_rows(job, data, probe.sample)
        probe.whole_reason = str(refusal)
        if not _has_own_collation(data):
            _count_epoch(data, probe, count_batch)


def _count_by_samples(job: JobPlan, data: IterableData, probe: _GeneratorProbe, shares: Shares | None) -> None:
    """Count and digest the samples of a pass. Only with `shares`, a part is collated, to become `probe.part`."""
    reading = replace(_choose_stream_reading(job, collates_whole=False), cuts_rows=False)

    def plan_collation(number: int) -> PartCollation:
        choose_rows = take_no_rows if probe.part or shares is None else partial(choose_probe_rows, shares=shares)
        return PartCollation(choose_rows, reading, number, keeps_samples=choose_rows is not take_no_rows)

    digest = OrderDigest()

    def measure_parts() -> Iterator[int]:
        for part in data.generate_parts(plan_collation):
            digest.update(*part.digested)
            if part.collated and part.collated.batches and not probe.part:
                probe.part = make_part_probe(data, part.collated)
                probe.first_samples = part.uncollated
            yield part.samples

    probe.samples = count_epoch_samples(measure_parts())
    probe.order = digest.value


def _count_epoch(data: Data, probe: _GeneratorProbe, count: Callable[[Any, Any], int]) -> None:
    """Count and digest the batches of a pass; with the user's own `count_data`, digest only the first batch."""
    digest = OrderDigest()

    def measure_batches() -> Iterator[int]:
        for x, y in data.checked_batches():
            digest.update(x, y)
            yield count(x, y)

    if type(data).count_data is Data.count_data:
        probe.samples = count_epoch_samples(measure_batches())
    else:
        if probe.sample:
            digest.update(probe.sample.x, probe.sample.y)
        probe.samples = int(data.count_data())
    probe.order = digest.value


def _find_full_batch(job: JobPlan, data: Data, probe: _GeneratorProbe) -> BatchLayout:
    """Return the layout of the first batch of full size, which becomes `probe.sample`, if an early batch has that size.

    A short batch would be mistaken for a batch whose first axis is time.
    """
    way = "give a DataLoader of single samples"
    if not data.guesses_batch_size:
        way = f"state the true batch size (--batch), or {way}"
    if _has_own_collation(data):
        way = "let collate_fn take any number of samples, without --collate-whole"
        if job.has_teams:
            way = "let collate_fn return a row for each sample, or give a dataset with indices"
    flag = "--n-processes" if job.has_teams else "--split-batches"
    layout = BatchLayout(way, data.stacks_samples, warns=not data.worker, flag=flag)
    if probe.sample and data.guesses_batch_size:
        layout.count(join_sides(probe.sample.x, probe.sample.y), data.batch_size)
    for sample in chain([probe.sample], islice(read_batches(data), 1, FIRST_BATCHES)):
        if sample and fits(batch := join_sides(sample.x, sample.y), data.batch_size):
            layout.take(batch, slice(None), data.batch_size)
            probe.sample = sample
            break
    return layout


def _require_rows(job: JobPlan, data: Data, sample: ProbeBatch) -> None:
    """Raise OptionsError if a generator's batch exceeds `--micro-batch`, and cannot be sliced by sample."""
    size = job.config.ranks.micro_batch
    samples = count_batch(sample.x, sample.y)
    layout = BatchLayout(stacks=data.stacks_samples)
    if size and samples > size and not has_rows(join_sides(sample.x, sample.y), samples, layout):
        raise OptionsError(
            "--micro-batch cannot cut batches that come ready-made unless each array has a row for each sample: let "
            "nnlo collate each micro-batch, from a dataset that gives single samples by their indices and at most a "
            "plain DataLoader; or drop --micro-batch and accumulate smaller batches with --sync-every"
        )


def _plan_team_parts(job: JobPlan, data: Data, probe: _GeneratorProbe) -> None:
    """Find out how a team cuts the generator's batches by their rows, or why it cannot."""
    full = replace(probe)  # the first batch stays the sample, by which a worker of one rank counts its steps too
    try:
        probe.layout = _find_full_batch(job, data, full)
        if full.sample:
            shares = (1,) * job.topology.processes
            probe.part = cut_sample(full.sample, min(probe.samples, data.batch_size), shares, probe.layout)
    except OptionsError as refusal:
        probe.whole_reason = str(refusal)


async def _cut_for_teams(
    transport: Transport, job: JobPlan, plan: TrainingDataPlan, probe: _GeneratorProbe
) -> TrainingDataPlan:
    """Return the plan by which each rank of a team reads its worker's batches, and keeps its own rows."""
    whole_reason = next(filter(None, await all_gather_object(transport, probe.whole_reason)), "")
    if probe.layout:
        probe.layout.warns = transport.rank == job.topology.leads[0]
    make_loader = partial(RowsLoader, plan.make_loader, None if whole_reason else probe.layout)
    sample = probe.part or probe.sample
    return replace(plan, sample=sample, make_loader=make_loader, whole_reason=whole_reason, first_batch=probe.sample)


def _inspect_generator(job: JobPlan, data: Data, probe: _GeneratorProbe) -> None:
    """Fill in `probe`: read the first batch, choose how the workers share the batches, and count an epoch."""
    context = _as_worker(data)
    data.reads_files = False
    data.reads_worker = False
    with context:
        probe.sample = read_first_batch(data)
    if data.awaits_batch_size and probe.sample:
        data.batch_size = count_batch(probe.sample.x, probe.sample.y)
    compares_order = _choose_sharding(job, data, probe, asks_for_worker=context.was_asked)
    if probe.sample is None:
        _require_file(job, data)
    elif job.splits_batches:
        _plan_parts(job, data, probe)
        _digest_restarts(job, data, probe)
        return
    else:
        _require_rows(job, data, probe.sample)
    if compares_order:
        _count_epoch(data, probe, count_batch)
    else:
        probe.samples = int(data.count_data())
    if job.has_teams:
        _plan_team_parts(job, data, probe)


def _choose_sharding(job: JobPlan, data: Data, probe: _GeneratorProbe, asks_for_worker: bool) -> bool:
    """Note in `probe` whether each worker has batches of its own, or all workers see the same batches.

    `asks_for_worker` is whether the generator has called `get_worker_info()` for its first batch. Returns whether the
    workers must have the same order of samples, and so have to compare their orders.
    """
    probe.shards_files = data.reads_files and not job.splits_batches
    probe.in_turn = job.splits_batches or not (data.reads_files or data.shards_itself)
    if probe.in_turn and asks_for_worker and data.num_workers > 1:
        probe.in_turn = not depends_on_worker(partial(_fingerprint_first_batch, data))
    is_shared = probe.in_turn and data.num_workers > 1
    if is_shared and data.reads_worker and data.worker == 0:
        LOG.warning(
            "generate_data() of %s looks at self.worker, but each worker trains only on a shard of what it yields: if "
            "it yields only that worker's shard already, set shards_itself = True",
            type(data).__name__,
        )
    return job.splits_batches or (is_shared and not data.reads_worker)


def _require_file(job: JobPlan, data: Data) -> None:
    """For a generator that has yielded nothing, raise DataError if the cause is that its worker has got no file."""
    if data.reads_files and job.train_files and not data.file_names:
        raise DataError(
            f"worker {data.worker + 1} of {data.num_workers} has no file: list at least one file per worker, "
            f"{job.splitting_advice}, or override load_data() instead of generate_data()"
        )


def _digest_restarts(job: JobPlan, data: Data, probe: _GeneratorProbe) -> None:
    """Add the first batches of several passes to `probe.order`, for a generator of files with its own `count_data`.

    The order of such a generator is otherwise known only by its first batch, and workers with unseeded orders may
    begin with the same file by chance.
    """
    if job.config.splits_by_mode and has_own_count(data) and data.reads_files and len(job.train_files) > 1:
        digest = OrderDigest()
        for _ in range(_RESTARTS):
            if sample := read_first_batch(data):
                digest.update(sample.x, sample.y)
        probe.order = (probe.order or 0) ^ digest.value


async def plan_generator_validation(
    transport: Transport, job: JobPlan, data: Data, epoch_samples: int
) -> ValidationDataPlan:
    """Return the data plan for a validation generator, seeded so that every validation sees the same samples.

    `epoch_samples` are those of an epoch of the training; 0 if there is none.

    Raises:
        DataError: On every rank, if it yields no sample.
    """

    def require_batch() -> None:
        data.reads_files = False
        sample = read_first_batch(data)
        if sample is None:
            raise DataError(f"generate_data() of {type(data).__name__} yields no sample to validate on")
        _require_rows(job, data, sample)
        refuse_unread_files(job, data)

    draws = await run_on_all(transport, lambda: transport.rank == 0 and has_random_draws(require_batch))
    seed = derive_seed(job.seeds.split, SeedPurpose.SPLIT)
    epoch_seed = (lambda _: seed) if draws else None
    watcher = None
    if epoch_samples and has_own_count(data):
        watcher = EndlessWatcher(type(data).__name__, epoch_samples, job.config.verbose)
    loader = choose_evaluation_loader(job.data, seed)

    def plan_reading(reader: Data) -> ValidationDataPlan:
        make_loader = partial(loader, reader, epoch_seed=epoch_seed, end_watcher=watcher)
        return ValidationDataPlan(None, make_loader, source=ValidationSource(reader, None, reader.batch_size))

    if isinstance(data, IterableData) and data.can_change_batch_size:
        return replace(plan_reading(data), in_batches_of=lambda size: plan_reading(data.with_batch_size(size)))
    return plan_reading(data)


def has_own_count(data: Data) -> bool:
    return has_own_generator(data) and type(data).count_data is not Data.count_data


def watch_count(
    transport: Transport, job: JobPlan, data: Data, sample: ProbeBatch | None, counts: Sequence[int]
) -> list[PassWatcher]:
    """Return what checks the user's `count_data` on the first worker; `counts` are those that add up to an epoch."""
    if not has_own_count(data) or transport.rank != job.topology.leads[0]:
        return []
    batch = data.batch_size
    if not sample or count_batch(sample.x, sample.y) != batch:  # its first axis may be time
        return []
    files = len(job.train_files[:: len(counts)])
    epochs = job.epochs if job.rounds is None else 1
    watcher = CountWatcher(type(data).__name__, counts[0], max(1, files) * (batch - 1), epochs)
    if files and len(counts) > 1 and max(counts) - min(counts) <= 1:  # perhaps all samples, divided by the workers
        watcher.alternative = sum(counts) * files / len(job.train_files)
    return [watcher]


async def watch_classes(
    transport: Transport, job: JobPlan, data: Data, sample: ProbeBatch | None, classifies: bool
) -> list[PassWatcher]:
    """Return what checks on the first worker that its files have several classes. Every rank must call this.

    `sample` is this rank's first batch; None unless it is from a share of the files.
    """
    if not (classifies and has_own_generator(data)) or data.shards_itself or job.topology.workers == 1:
        return []
    classes = list_classes(sample.x, sample.y) if sample else []
    by_rank = await all_gather_object(transport, classes)
    first, *others = job.topology.leads
    if transport.rank != first or not classes:
        return []
    return [ClassWatcher(type(data).__name__, [by_rank[lead] for lead in others], job.splitting_advice)]


def refuse_unread_files(job: JobPlan, data: Data) -> None:
    """Raise DataError if `data`, which was given the files to score, has made its first batch without them."""
    can_tell = has_own_generator(data) and type(data).file_names is Data.file_names
    if not can_tell or data.reads_files or not job.val_files:
        return
    own_files = job.train_files
    if job.val_data is not job.data:
        if job.config.scored_set is VALIDATION_SET:  # an object of its own knows what to validate on
            return
        own_files = list_own_files(job.val_data) or own_files
    if job.val_files != own_files:
        flag = "val_list (--val-data)" if job.config.scored_set is VALIDATION_SET else job.config.scored_set.flag
        raise DataError(
            f"generate_data() of {type(data).__name__} does not read self.file_names, so the scores would not be those "
            f"of the files of {flag}: read self.file_names there, or give an object with these samples as val_data"
        )
