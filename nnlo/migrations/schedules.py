"""Upgrades what earlier releases have stored of their learning rate schedules.

Up to version 0.14.0, the fingerprint of a run does not say when its schedulers are stepped.

Up to version 0.6.0, checkpoints do not have the schedule as it was before the training. That start is made up from the
script's own schedulers, so that only what the last state proves counts as a change.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.checkpoint.schedule_changes import (
    NO_SETTINGS,
    Warn,
    compare_torch_settings,
    describe_settings,
    find_other_rate,
    is_torchs,
    read_position,
    spell_state,
)
from nnlo.checkpoint.store import MASTER_FILE, SavedCheckpoint, list_checkpoints
from nnlo.io_errors import suppress_bad_file
from nnlo.logs import LOG
from nnlo.optim.optimizer_set import OptimizerSet
from nnlo.optim.scheduler_config import SchedulerConfig
from nnlo.roles.context import RankContext
from nnlo.storage.serialize import Tree, read_outline
from nnlo.training.plan.job_plan import JobPlan


def infer_intervals(source: Path | None, configs: Sequence[SchedulerConfig]) -> list[list[Any]]:
    """The `scheduler_intervals` of a checkpoint in `source`, or else of a record, that lacks them.

    They have no lengths, since no length has decided: such a run has stepped by epoch unless it was told otherwise.
    """
    for folder in reversed(list_checkpoints(source) if source else []):
        with suppress_bad_file(folder), suppress(KeyError, TypeError, ValueError):  # which the resume reports
            return _read_intervals(SavedCheckpoint(folder), configs)
    return [[type(config.scheduler).__name__, None, "epoch"] for config in configs]


def _read_intervals(saved: SavedCheckpoint, configs: Sequence[SchedulerConfig]) -> list[list[Any]]:
    master = read_outline(saved.folder / MASTER_FILE)
    control = master.get("control", {})
    states = [
        state for state in (control.get("scheduler"), *control.get("further_schedulers", ())) if state is not None
    ]
    starts = control["schedule"]["schedulers"] if "schedule" in control else [None] * len(states)
    entries: list[list[Any]] = []
    for state, start, config in zip(states, starts, configs, strict=False):
        if start:
            name = start["name"]
            is_stepwise = spell_state({"interval": "step"}).items() <= start["settings"].items()
        else:
            name = type(config.scheduler).__name__ if _has_same_entries(state, config.scheduler) else None
            is_stepwise = (read_position(state) or 0) >= saved.manifest["rounds"] > master["marks"]["epochs_closed"]
        entries.append([name, None, "step" if is_stepwise else "epoch"])
    return entries


def upgrade_fit_schedule(
    restored: RestoredCheckpoint,
    job: JobPlan,
    context: RankContext,
    schedule: Tree,
    configs: Sequence[SchedulerConfig],
    groups: Sequence[Mapping[str, Any]],
) -> None:
    """Give the controller's part of a checkpoint its "schedule", if it lacks one.

    Args:
        schedule: The job's own, as `TrainingController.note_schedule` keeps it.
        groups: The parameter groups that the job's schedulers have been created for; empty without schedulers.
    """
    control = restored.master.controller
    if "schedule" in control:
        return
    rates = control["initial_lrs"]
    optimizer = restored.history["arguments"].get("optimizer")
    if not rates and isinstance(optimizer, dict) and math.isnan(job.algorithm.rate):
        rates = [optimizer.get("lr")]
    # For a manual step, version 0.2.0 stored the rates that the schedulers had set when they were created.
    is_manual = isinstance(context.optimized.optimizers, OptimizerSet)
    if is_manual and groups and rates == [float(group["lr"]) for group in groups]:
        rates = schedule["rates"]
    states = [state for state in (control["scheduler"], *control["further_schedulers"]) if state is not None]
    starts = [name_start("a scheduler") for _ in states]
    if len(states) == len(configs):
        has_other_rate = find_other_rate(rates, schedule["rates"]) is not None
        starts = [
            infer_start(state, config.scheduler, own, has_other_rate, LOG.warning)
            if _has_same_entries(state, config.scheduler)
            else name_start("another scheduler")
            for state, config, own in zip(states, configs, schedule["schedulers"], strict=True)
        ]
        for start, state in zip(starts, states, strict=True):
            if read_position(state) == restored.master.epochs_closed < restored.rounds:
                start["settings"] = start["settings"] | spell_state({"interval": "epoch"})
    control["schedule"] = {"rates": rates, "schedulers": starts, "in_optimizer": schedule["in_optimizer"]}


def name_start(name: str) -> Tree:
    """The start of a saved scheduler that the script does not have any more."""
    return {"name": name, "position": 0, "state": {}, "settings": {}}


def infer_start(state: Tree, scheduler: Any, own: Tree, has_other_rate: bool, warn: Warn) -> Tree:
    """The start of a saved scheduler of the same class as the script's.

    Args:
        state: The saved `state_dict`.
        own: The result of `describe_start` for `scheduler`.
        has_other_rate: Whether the initial rates differ. Only then do other settings count as a new schedule.
        warn: Gets a warning if other settings do not count.
    """
    saved = spell_state(state)
    start = own | {
        "position": 0,
        "state": {path: text for path, text in own["state"].items() if saved.get(path) == text},
    }
    settings = compare_torch_settings(state, scheduler, own)
    if has_other_rate:
        return start | {"settings": own["settings"] | {path: old for path, (old, _) in settings.items()}}
    if settings:
        change = describe_settings(own["name"], settings)
        warn(
            f"{change.new} goes on as {change.old}, since a checkpoint of version 0.6.0 or earlier does not tell "
            "whether the training has changed these settings: for a new schedule, begin a new run from its weights"
        )
    return start


def _has_same_entries(saved: Tree, scheduler: Any) -> bool:
    """Whether a saved state, whose class `fit` did not store, is that of a scheduler of this class."""
    state = scheduler.state_dict()
    if not (isinstance(state, Mapping) and isinstance(saved, Mapping)):
        return isinstance(state, Mapping) == isinstance(saved, Mapping)
    own_keys = state.keys() - NO_SETTINGS
    saved_keys = saved.keys() - NO_SETTINGS
    return bool(own_keys == saved_keys if is_torchs(scheduler) else own_keys <= saved_keys)
