"""What a job takes over from a run that it resumes or replays: the seed, the scale, constants and the sample order."""

from __future__ import annotations

import base64
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.data import DataLoader

from nnlo.checkpoint.constants import describe_constants, find_other_constants, read_constants, write_constants
from nnlo.checkpoint.fingerprint import COUNTS_SUMS, FILE_LISTING, FUSES_OWN_OPTIMIZER, ORDER_SETTINGS, SEEDED_BATCHES
from nnlo.checkpoint.restored import catch_malformed_checkpoint
from nnlo.checkpoint.store import RECORD_FILE, SavedCheckpoint, list_checkpoints
from nnlo.comm.agreement import all_gather_object, run_and_broadcast, run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.data.datasets.batches import PyDatasetData, find_batch_source
from nnlo.data.datasets.seeded_order import find_sampler_generator
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.order.shuffle import MixingLevel
from nnlo.errors import DataError
from nnlo.io_errors import suppress_bad_file
from nnlo.logs import LOG
from nnlo.manager.order.file_lookup import digest_value
from nnlo.manager.order.order_choices import OrderChoice
from nnlo.migrations.chosen_steps import keep_recorded_steps, upgrade_steps
from nnlo.model.global_batch.gathered_loss import Division
from nnlo.roles.broadcast import broadcast_state
from nnlo.roles.context import RankContext
from nnlo.tensors.loss_modules import is_of_loss
from nnlo.training.plan.job_plan import EarlierRun, JobPlan
from nnlo.training.replay import WHOLE_PIPELINE, read_recorded_run
from nnlo.training.seeds import JobSeeds

_COUNTS = ("stretches", "reads", "window", "shards")
_SWITCHES = ("aligned", "redraws")


def _read_latest(source: Path | None, read: Callable[[SavedCheckpoint], dict[str, Any]]) -> dict[str, Any] | None:
    """What `read` finds in the latest checkpoint of `source` that is intact enough for it; None if there is none."""
    for folder in reversed(list_checkpoints(source) if source else []):
        with suppress_bad_file(folder), suppress(KeyError, TypeError, ValueError):
            return read(SavedCheckpoint(folder))
    return None


def earlier_fingerprint(source: Path | None, replay: Path | None) -> dict[str, Any] | None:
    """The fingerprint of the run that a job resumes from `source` or repeats from `replay`.

    It is None if there is no such run, or it cannot be read. What is wrong with a checkpoint or a record is reported
    when it is loaded.
    """
    if (stored := _read_latest(source, lambda saved: saved.fingerprint)) is not None:
        return stored
    if replay:
        with suppress_bad_file(replay):
            return read_recorded_run(replay).job_info
    return None


def has_trained_on_rank_zero(source: Path | None, replay: Path | None) -> bool | None:
    """Whether rank 0 was a worker in the run of `earlier_fingerprint`; None if that finds no run."""
    if (history := _read_latest(source, lambda saved: dict(saved.read_tree(RECORD_FILE)["history"]))) is not None:
        return "processes" in history
    recorded = earlier_fingerprint(None, replay)
    return None if recorded is None else bool(recorded.get("master_trains"))


async def follow_earlier_run(transport: Transport, job: JobPlan, cleanup: ExitStack) -> JobPlan:
    """Return the job with what it takes over from a run that it resumes or replays. A new run takes rank 0's seeds."""
    read_earlier = partial(earlier_fingerprint, job.config.checkpoints.source, job.config.replay.replay)
    earlier = await run_on_rank_zero(transport, read_earlier)
    earlier, first_seeds = (await all_gather_object(transport, [earlier, asdict(job.seeds)]))[0]
    seeds = JobSeeds(**first_seeds) if job.seeds.is_from_script else job.seeds
    digest = None
    is_unseeded = False
    if earlier:
        seeds = seeds.continuing(earlier)
        if (algo := job.algo.with_stored_optimizer(earlier.get("optimizer"))) is not job.algo:
            job = job.with_algo(algo)
        earlier = upgrade_steps(earlier, job.counts_updates)
        digest = earlier.get("digest")
        is_unseeded = isinstance(job.data, PyDatasetData) and SEEDED_BATCHES not in earlier
        loss_rule = replace(job.loss_rule, decision=earlier.get("loss_gets", "none"))
        decided = Division(**earlier["division"]) if "division" in earlier else None
        job = job.add(loss_rule=loss_rule, division=decided)
    keeps_pipeline = True
    has_separate_parts = False
    if record := job.config.replay.replay:
        recorded = await run_and_broadcast(transport, lambda: read_recorded_run(record).job_info)
        keeps_pipeline = WHOLE_PIPELINE in recorded or not job.is_pipelined
        has_separate_parts = job.has_teams and "loss_gets" not in recorded
        earlier = keep_recorded_steps(earlier, recorded)
    generator_state = await _align_generators(transport, job, earlier, cleanup)
    job = await run_on_all(transport, partial(job.choose_scale, earlier))
    run = EarlierRun(
        stored_digest=digest,
        keeps_pipeline=keeps_pipeline,
        has_unseeded_order=is_unseeded,
        has_separate_parts=has_separate_parts,
        generator_state=generator_state,
        averages_sums=bool(earlier) and COUNTS_SUMS not in earlier,
        has_unfused_steps=bool(earlier) and FUSES_OWN_OPTIMIZER not in earlier,
    )
    return job.add(earlier=run, seeds=seeds)


async def follow_file_order(transport: Transport, job: JobPlan) -> JobPlan:
    """Return the job with its `file_listing`, and its files in the order of the run that it resumes.

    A script's own listing of a folder may come in another order in each job, and the shuffle depends on that order.
    The given order stays if it has a meaning: without shuffling, and if the samples' sizes come as an array.
    The listing has a digest of the names in their order, and, for an unsorted list, each file's sorted place.
    """
    files = job.train_files
    if not files or job.data.makes_batches or job.config.replay.record or job.config.replay.replay:
        return job
    by_name = sorted(files, key=lambda file: Path(file).parts[::-1])  # each host may have them in another folder
    source = job.config.checkpoints.source
    if source and not job.config.keeps_order and isinstance(job.config.sample_sizes, str | None):
        saved = await run_and_broadcast(transport, lambda: (earlier_fingerprint(source, None) or {}).get(FILE_LISTING))
        if saved and len(saved["places"]) in (0, len(files)):
            files = [by_name[place] for place in saved["places"]] or by_name
    places = {file: place for place, file in enumerate(by_name)}
    listing = {
        "names": digest_value([Path(file).name for file in files]),
        "places": [] if files == by_name else [places[file] for file in files],
        "cached": job.data.cached is not None,
    }
    return job.add(train_files=files, file_listing=listing)


async def take_over_constants(transport: Transport, job: JobPlan, module: nn.Module) -> str | None:
    """Give every rank's model the frozen weights and constant buffers of the run that the job resumes, if any.

    Returns that run's `Layout.shapes_digest`, or None if the run has stored no constants. Every rank must call this.
    Raises DataError if the constants are damaged.
    """
    source = job.config.checkpoints.source
    if source is None:
        return None
    stored = await run_and_broadcast(transport, partial(_read_latest, source, describe_constants))
    if not stored:
        return None
    differing = await all_gather_object(transport, find_other_constants(module, stored))
    if names := {name for own in differing for name in own}:
        constants = await run_on_rank_zero(transport, partial(_read_constants, source, names))
        constants = await broadcast_state(transport, constants, transport.rank == 0)
        await run_on_all(transport, partial(write_constants, module, constants))
        if transport.rank == 0 and (of_loss := sorted(filter(is_of_loss, names))):
            fix = "to change a setting of the loss on a resume, keep it in a plain attribute"
            LOG.warning("--restore: the loss's buffer '%s' gets the saved run's values back: %s", of_loss[0], fix)
    return str(stored["shapes"])


def _read_constants(source: Path, names: Collection[str]) -> dict[str, torch.Tensor]:
    """Read the constants from the latest checkpoint that has them intact. They are the same throughout a run."""
    *later, oldest = reversed(list_checkpoints(source))
    for folder in later:
        with suppress_bad_file(folder), catch_malformed_checkpoint(folder):
            return read_constants(SavedCheckpoint(folder), names)
    with catch_malformed_checkpoint(oldest):
        return read_constants(SavedCheckpoint(oldest), names)


async def _align_generators(
    transport: Transport, job: JobPlan, earlier: Mapping[str, Any] | None, cleanup: ExitStack
) -> str | None:
    """Give the DataLoader's `generator` one state on all ranks, if the order follows it; return that state.

    Args:
        transport: All ranks of the job. Their generators get the state of rank 0's.
        earlier: The stored settings of the run to resume, if any. Its initial generator state takes precedence.
        cleanup: Rewinds the generator after a trial, so that a search does not depend on the order of its trials.
    """
    if job.kind.is_loop:
        return None
    source = find_batch_source(job.data)
    if isinstance(source, DataLoader) and type(source).__iter__ is DataLoader.__iter__ and not job.data.shards_itself:
        # Each worker iterates this loader for its share of the batches. Checkpoints keep the generators of a stream.
        for held in dict.fromkeys(filter(None, (source.generator, find_sampler_generator(source)))):
            await _broadcast_state(transport, held, None)
    loader = job.data.loader if isinstance(job.data, DatasetData) else None
    generator = None if loader is None else find_sampler_generator(loader)
    if generator is None or not job.splits_batches:
        return None
    if job.config.is_trial:  # so that a search does not depend on the order of its trials
        cleanup.callback(generator.set_state, generator.get_state())
    return await _broadcast_state(transport, generator, earlier)


async def _broadcast_state(transport: Transport, generator: torch.Generator, earlier: Mapping[str, Any] | None) -> str:
    """Set the generator to the first state of the `earlier` run, or else to rank 0's; return that state as text."""
    own_text = base64.b64encode(generator.get_state().numpy().tobytes()).decode()
    text: str = await run_and_broadcast(transport, lambda: (earlier or {}).get("generator", own_text))
    state = torch.frombuffer(bytearray(base64.b64decode(text)), dtype=torch.uint8)
    await run_on_all(transport, lambda: generator.set_state(state))
    return text


class StoredOrder(NamedTuple):
    """What a checkpoint or a record says of its order."""

    name: str | None  # None for blocks of consecutive samples
    choice: OrderChoice | None = None  # None without a shuffle buffer, and up to 0.9.0, which stored only the name
    grain: int | None = None  # the batches to assign at once, if the stored number replaces this run's own

    @classmethod
    def parse(cls, entries: Mapping[str, Any], job: JobPlan) -> StoredOrder:
        """The order in the result of `read_order_entries`."""
        name = entries["order"]
        settings = entries[ORDER_SETTINGS]
        if settings is None:
            return cls(name)
        level = MixingLevel(settings["stretches"], settings["reads"], tolerance=0.0)
        choice = OrderChoice(level, settings["window"], settings["shards"], settings["aligned"], settings["redraws"])
        has_same_buffer = settings.get("shuffle_buffer") == job.config.data.shuffle_buffer
        if job.data.is_full_batch:  # resumes between epochs, so it may go on with another buffer
            return cls(name, choice if has_same_buffer else None)
        return cls(name, choice, entries["grain"] if has_same_buffer else None)


def record_settings(choice: OrderChoice, job: JobPlan) -> dict[str, Any]:
    """All that is needed to build the order again, whatever the defaults are then. The keys are part of the formats."""
    return {
        "stretches": choice.level.stretches,
        "reads": choice.level.reads,
        "window": choice.window,
        "shards": choice.streams,
        "aligned": choice.is_aligned,
        "redraws": choice.redraws,
        "shuffle_buffer": job.config.data.shuffle_buffer,
    }


def read_stored_fingerprint(job: JobPlan, context: RankContext) -> dict[str, Any] | None:
    """On rank 0, the fingerprint of the checkpoint or of the replayed record; None for a new run."""
    if context.restored:
        return context.restored.checkpoint.fingerprint
    return read_recorded_run(job.config.replay.replay).job_info if job.config.replay.replay else None


def read_order_entries(job: JobPlan, context: RankContext) -> dict[str, Any] | None:
    """On rank 0, what the checkpoint or the replayed record has about its order; None for a new run.

    Raises DataError if the record cannot be read, or the settings are damaged.
    """
    stored = read_stored_fingerprint(job, context)
    if stored is None:
        return None
    flag = "--restore" if context.restored else "--replay"
    if ORDER_SETTINGS in stored and not _are_valid(stored[ORDER_SETTINGS]):
        raise DataError(f"{flag}: the stored '{ORDER_SETTINGS}' are damaged: name an intact copy, or drop {flag}")
    return {key: stored.get(key) for key in ("order", ORDER_SETTINGS, "grain")}


def _are_valid(settings: object) -> bool:
    if not isinstance(settings, dict):
        return False
    has_counts = all(isinstance(settings.get(key), int) and settings[key] > 0 for key in _COUNTS)
    return has_counts and all(isinstance(settings.get(key), bool) for key in _SWITCHES)
