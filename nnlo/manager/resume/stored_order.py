"""The order of the samples in a checkpoint or a record, which a run that resumes or replays it takes over."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from nnlo.data.order.stretches import MixingLevel
from nnlo.errors import DataError
from nnlo.manager.order.order_choices import OrderChoice
from nnlo.resume.fingerprint import ORDER_SETTINGS
from nnlo.roles.context import RankContext
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.replay import read_recorded_run

_COUNTS = ("stretches", "reads", "window", "shards")
_SWITCHES = ("aligned", "redraws")


class StoredOrder(NamedTuple):
    """What a checkpoint or a record says of its order.

    Attributes:
        name: None for blocks of consecutive samples.
        choice: None without a shuffle buffer, and up to version 0.9.0, which stored only the name.
        grain: The batches to assign at once, if the stored number replaces this run's own.
    """

    name: str | None
    choice: OrderChoice | None = None
    grain: int | None = None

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

    Raises:
        DataError: If the record cannot be read, or the settings are damaged.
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
