"""Compares the learning rate schedule of `fit` with that of its checkpoint, and takes a new one to the saved step."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from nnlo.adapter import WrappedOptimizer
from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.checkpoint.schedule_changes import (
    IMPLEMENTATION_KEYS,
    Change,
    SavedScheduler,
    find_other_count,
    find_other_rate,
    find_other_settings,
    list_scheduled_keys,
    name_setting,
    read_position,
)
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.optim import SCHEDULES
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.scheduler_config import SchedulerConfig
from nnlo.optim.schedules import Constant
from nnlo.optim.use import OptimizerUse, read_use
from nnlo.storage.provenance import spell_value
from nnlo.storage.serialize import Tree
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import repeats_training_scores


def read_optimizer_use(job: JobPlan, model: OptimizedModel) -> OptimizerUse:
    """What the script's optimizer and scheduler objects have been through; nothing if nnlo creates the optimizer."""
    spec = job.torch_optimizer
    if spec is None or spec.kind is not None:
        return OptimizerUse()
    if isinstance(source := spec.source or model.get_optimizer, WrappedOptimizer):
        return OptimizerUse(steps=source.count_steps(), has_default_rates=False)  # Keras keeps only the present rate
    if job.instances is None:
        return OptimizerUse()
    use = read_use(job.instances.optimizers)
    for scheduler in job.instances.schedulers:
        use = use.with_scheduler(read_position(scheduler.state_dict()))
    return use


def has_trained_rates(job: JobPlan, restored: RestoredCheckpoint, use: OptimizerUse, may_change_rates: bool) -> bool:
    """Whether a training has left the rates in the script's optimizer, so that they are not the initial ones.

    `may_change_rates` if the job has a scheduler, or a callback that may change the training.
    """
    control = restored.master.controller
    first = use.read_first(control["optimizer_use"])
    if not use.is_since(first) or (job.torch_optimizer and "lr" in job.torch_optimizer.settings):
        return False
    if job.instances and all("initial_lr" in group for group in job.instances.list_groups()):
        return False  # from which nnlo starts, and which no training changes
    if use.position not in (0, first.position):
        return True
    have_moved = _have_rates_moved(control)
    if not (have_moved or may_change_rates):
        return False
    return not use.has_scripts_rates(first, restored.rounds, have_moved)


def _have_rates_moved(control: Tree) -> bool:
    """Whether a scheduler or a callback of the saved run has changed the learning rates."""
    return bool(control["groups"]) and [group["lr"] for group in control["groups"]] != control["initial_lrs"]


def list_saved_schedulers(control: Tree) -> list[SavedScheduler]:
    """The schedulers in the controller's part of a checkpoint."""
    states = [control["scheduler"], *control["further_schedulers"]]
    return list(map(SavedScheduler, states, control["schedule"]["schedulers"]))


def has_used_scheduler(control: Tree, schedule: Tree) -> bool:
    """Whether a scheduler object of the script has gone on since the saved run began, as in an earlier `fit`."""
    saved = [start["position"] for start in control["schedule"]["schedulers"]]
    positions = [start["position"] for start in schedule["schedulers"]]
    return any(position and position not in saved for position in positions)


def check_scaled_rate(restored: RestoredCheckpoint, schedule: Tree) -> None:
    """Raises OptionsError if the saved run has scaled a rate, and this job's optimizer has a schedule in its place."""
    control = restored.master.controller
    if not schedule["in_optimizer"] or control["schedule"]["in_optimizer"]:
        return
    has_schedule = restored.history["arguments"]["schedule"] != Constant().recorded()
    if has_schedule or control["groups"]:
        raise OptionsError(
            "--restore: a callback or a schedule of the saved run has changed the learning rate, and this run's "
            f"optimizer has {schedule['in_optimizer']}: give it a number as its rate, or begin a new run"
        )


def find_changes(
    job: JobPlan,
    control: Tree,
    schedule: Tree,
    schedulers: Sequence[SchedulerConfig],
    has_callbacks: bool,
    is_used: bool,
) -> list[Change]:
    """What makes the saved rates void. Raises OptionsError for a new rate that the run cannot go on with.

    `has_callbacks` if callbacks may change the rates too; `is_used` is the result of `has_used_scheduler`.
    """
    rate_change = None if is_used else find_other_rate(control["schedule"]["rates"], schedule["rates"])
    has_other_rate = rate_change is not None
    saved = list_saved_schedulers(control)
    current = [config.scheduler for config in schedulers]
    if change := find_other_count(saved, current):
        changes = [change]
    else:
        is_sole_writer = len(current) == 1 and not has_callbacks
        found = [
            old.find_change(new, start, LOG.warning, has_other_rate=has_other_rate, is_sole_writer=is_sole_writer)
            for old, new, start in zip(saved, current, schedule["schedulers"], strict=False)
        ]
        changes = list(filter(None, found))

    saved_rates = [group["lr"] for group in control["groups"]]
    has_moved = _have_rates_moved(control)
    is_set_by_callback = has_moved and control["scheduler"] is None
    if is_set_by_callback and not has_callbacks:
        changes.append(Change("a callback that set the learning rate", "no such callback"))
    if rate_change is None:
        return changes
    if job.instances and has_moved and schedule["rates"] == saved_rates:
        raise OptionsError(
            f"--restore: the optimizer has the learning rate with which the saved run ended, {saved_rates[0]:g}: "
            f"create it anew with the rate at which the schedule begins, which was {control['initial_lrs'][0]:g}"
        )
    if is_set_by_callback and not changes:
        raise OptionsError(
            f"--restore: a callback of the saved run has changed the learning rate, which began at "
            f"{control['initial_lrs'][0]:g}: give the same --lr, or start from its weights with --weights"
        )
    return [rate_change, *changes]


def spell_settings(groups: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """The numbers and switches in an optimizer's groups that no scheduler owns, as checkpoints store them."""
    left_out = (*list_scheduled_keys(groups), *IMPLEMENTATION_KEYS, "params", "param_names")
    return {
        name_setting(number, key): spell_value(value)
        for number, group in enumerate(groups)
        for key, value in group.items()
        if isinstance(value, int | float | tuple | list) and key not in left_out
    }


def find_setting_changes(restored: RestoredCheckpoint, schedule: Tree) -> list[Change]:
    """How the results of `spell_settings` differ; empty for a checkpoint that has none."""
    return find_other_settings(restored.master.controller["schedule"].get("settings", {}), schedule["settings"])


def find_formula_changes(job: JobPlan, restored: RestoredCheckpoint, schedule: Tree) -> list[Change]:
    """How the schedules that have no state differ from the saved ones: --schedule, and one within the optimizer."""
    changes = []
    new = job.config.describe_schedule()
    old = restored.history["arguments"].get("schedule")
    if isinstance(old, dict) and _name_schedule(old) != _name_schedule(new):
        changes.append(Change(_name_schedule(old), _name_schedule(new)))
    inner = schedule["in_optimizer"]
    saved_inner = restored.master.controller["schedule"]["in_optimizer"]
    if saved_inner != inner:
        changes.append(Change(saved_inner or "a constant rate", inner or "a constant rate"))
    return changes


def _name_schedule(recorded: dict[str, Any]) -> str:
    if recorded["name"] not in SCHEDULES:  # the recorded name of a user's object may differ from run to run
        return "a schedule of your own"
    values = [f"{key}={float(value):g}" for key, value in sorted(recorded.items()) if key != "name" and value]
    return f"the schedule {recorded['name']}" + (f" ({', '.join(values)})" if values else "")


def replay_schedulers(
    job: JobPlan, restored: RestoredCheckpoint, schedulers: Sequence[SchedulerConfig], epoch_batches: int
) -> None:
    """Step new schedulers as the saved run would have; a plateau scheduler gets the values of the saved history."""
    entries = restored.history["epochs"]
    stepwise = [config for config in schedulers if config.interval == "step"]
    steps = _count_steps(job, restored, epoch_batches) if stepwise else 0
    taken = 0
    for epoch in range(restored.master.epochs_closed + 1):
        entry = entries[epoch] if epoch < len(entries) else {}
        until = min(steps, round(steps * entry["samples"] / max(1, restored.master.samples_done))) if entry else steps
        for _ in range(taken, until):
            for config in stepwise:
                config.end_interval()
        taken = until
        for config in schedulers if epoch < restored.master.epochs_closed else ():
            if config.follows_validation and _has_extra_validation(job, restored, entry):
                continue
            if repeats_training_scores(entry) and config.monitor in entries[epoch - 1]:
                continue
            if config.monitor in entry:
                config.end_interval(entry[config.monitor])
            elif config.monitor is None and config.interval == "epoch":
                config.end_interval()


def _has_extra_validation(job: JobPlan, restored: RestoredCheckpoint, entry: Tree) -> bool:
    """Whether an epoch of the history was validated only because a job ended with it."""
    if not entry or entry["epoch"] % (job.config.training.validation_freq or 1) == 0:
        return False
    job_ends = [restart["samples"] for restart in restored.resumed_history["restored"]]
    return entry["samples"] in job_ends


def _count_steps(job: JobPlan, restored: RestoredCheckpoint, batches: int) -> int:
    """The steps of a scheduler until the checkpoint, as a run with this job's workers would have counted them."""
    history = restored.history
    ranks = {part["ranks"] for part in (history, *history.get("restored", ()))}
    if job.rounds is not None or job.splits_batches or job.data.is_full_batch or ranks == {job.topology.size}:
        return restored.rounds
    within_epoch = max(0, restored.master.batches_done - restored.master.epochs_closed * batches)
    return restored.master.epochs_closed * math.ceil(batches / job.round_batches) + within_epoch // job.round_batches
