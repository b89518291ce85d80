"""Adapts the saved state of a custom loop to a script whose optimizer settings or schedulers have changed.

A scheduler that only counts steps is replayed: the new scheduler is stepped as often as the saved scheduler was. A
scheduler whose `step` needs arguments cannot be replayed, so it gets the saved counters with its new settings, and the
saved rates are scaled.
"""

from __future__ import annotations

import copy
import inspect
from collections.abc import Sequence
from itertools import product
from typing import Any, NoReturn

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from nnlo.checkpoint.saved_script import SavedScript, drives
from nnlo.checkpoint.schedule_changes import (
    Change,
    describe_changes,
    find_other_count,
    find_other_rate,
    find_other_settings,
    list_scheduled_keys,
    name_setting,
    read_position,
    refuse_finished,
)
from nnlo.errors import OptionsError, describe_error
from nnlo.loop.objects import LoopObjects
from nnlo.optim.use import OptimizerUse
from nnlo.storage.provenance import find_changed_params
from nnlo.storage.serialize import Tree
from nnlo.torch_compat import mark_stepped

#: If a script switches on such a setting, torch expects the optimizer's state to have this entry.
_NEEDED_STATE = {"amsgrad": "max_exp_avg_sq", "centered": "grad_avg", "momentum": "momentum_buffer"}


class _Schedule:
    """The schedule of optimizer `number`, in the script's `objects` before anything is loaded, and in the checkpoint.

    Attributes:
        schedulers: The script's schedulers for the optimizer.
        states: The state that each of these schedulers is to get.
        changes: How the script differs from the checkpoint.
        other_settings: The script's changed settings that no scheduler owns, for each group of the optimizer.
        is_delayed: Whether a changed scheduler sets the new rate only at its next step.
    """

    def __init__(self, objects: LoopObjects, saved: SavedScript, number: int) -> None:
        self._objects = objects
        self._saved = saved
        self._number = number

        # In the script.
        self.optimizer = objects.first_optimizers[number]
        self._groups = objects.number_groups(number)
        pairs = zip(objects.first_others, objects.scheduler_starts, strict=True)
        own: list[tuple[Any, Tree]] = [(item, start) for item, start in pairs if drives(start, number)]
        self.schedulers = [scheduler for scheduler, _ in own]
        self._starts = [start for _, start in own]
        self._new_rates = objects.read_initial_rates(objects.initial_settings, number)

        # In the checkpoint.
        self._saved_groups = saved.read_groups(number)
        self._saved_schedulers = saved.list_schedulers(number)
        self._old_rates = objects.read_initial_rates(saved.initial_settings, number)

        # How the two differ.
        self.states = [scheduler.state for scheduler in self._saved_schedulers]
        self.changes: list[Change] = []
        self.is_delayed = False
        self._needs_replay = False
        first_use = objects.uses[self.optimizer].read_first(saved.objects["optimizer_uses"][number])
        is_used = objects.uses[self.optimizer].is_since(first_use)
        if self._has_trained_rates(first_use, is_used):
            self._new_rates = self._old_rates
        if self._saved_groups:
            self._compare()
        if is_used and self._new_rates == self._old_rates:
            self._keep_saved_start(first_use)
        names = find_changed_params(saved.initial_settings, objects.initial_settings)
        scheduled = self._list_scheduled_keys() if self._saved_groups else []
        self.other_settings = [
            {key: value for key, value in group.items() if name_setting(index, key) in names and key not in scheduled}
            for index, group in zip(self._groups, self.optimizer.param_groups, strict=True)
        ]

    def _list_scheduled_keys(self) -> list[str]:
        return list_scheduled_keys([*self.optimizer.param_groups, *self._saved_groups])

    @property
    def setting_changes(self) -> list[Change]:
        """`other_settings`, for a message."""
        return find_other_settings(self._saved.initial_settings, self._spell_other_settings())

    def _spell_other_settings(self) -> dict[str, str]:
        groups = zip(self._groups, self.other_settings, strict=True)
        names = [name_setting(number, key) for number, settings in groups for key in settings]
        return {name: self._objects.initial_settings[name] for name in names}

    def take_other_settings(self) -> None:
        """Give the saved optimizer the script's `other_settings`, and the state that they need."""
        with self._objects.edit_saved_optimizer(self._saved.objects, self._number):
            for group, settings in zip(self.optimizer.param_groups, self.other_settings, strict=False):
                switched_on = [key for key in _NEEDED_STATE if settings.get(key) and not group.get(key)]
                group.update(settings)
                for key, parameter in product(switched_on, group["params"]):
                    if state := self.optimizer.state.get(parameter):
                        state.setdefault(_NEEDED_STATE[key], torch.zeros_like(parameter))
        self._saved.objects["initial_settings"] = self._saved.initial_settings | self._spell_other_settings()

    def _has_trained_rates(self, first_use: OptimizerUse, is_used: bool) -> bool:
        """Whether `_new_rates` are rates that a training has reached, and so say nothing about the script."""
        saved_rates = [group.get("lr") for group in self._saved_groups]
        if self._new_rates == saved_rates and not self._can_replay:
            return True  # the script asks for the very rates with which the run goes on
        both = (self._saved.initial_settings, self._objects.initial_settings)
        kept = [self._objects.read_initial_rates(settings, self._number, ["initial_lr"]) for settings in both]
        if not is_used or all(None not in rates for rates in kept):  # no training changes "initial_lr"
            return False
        have_moved = saved_rates[: len(self._old_rates)] != self._old_rates
        return not self._objects.uses[self.optimizer].has_scripts_rates(first_use, self._saved.step, have_moved)

    def _keep_saved_start(self, first_use: OptimizerUse) -> None:
        """Let warnings and later checkpoints go by the objects as they were when the saved run began."""
        objects = self._objects
        objects.uses[self.optimizer] = first_use
        saved = self._saved.initial_settings
        for name in self._name_settings(list_scheduled_keys(self.optimizer.param_groups)):
            objects.initial_settings.pop(name, None)
            if name in saved:
                objects.initial_settings[name] = saved[name]
        if not self.changes:
            for start, old in zip(self._starts, self._saved_schedulers, strict=False):
                start.update(old.start)

    def _name_settings(self, keys: Sequence[str]) -> set[str]:
        """Return the names in `initial_settings` of these keys in all of the optimizer's groups."""
        return {name_setting(group, key) for group in self._groups for key in keys}

    @property
    def _can_replay(self) -> bool:
        """Whether there are schedulers that all go by one count of steps, and no later scheduler has taken over."""
        if self._saved.has_late_scheduler():
            return False
        positions = {read_position(scheduler.state) for scheduler in self._saved_schedulers}
        return len(positions) == 1 and None not in positions and all(map(_counts_steps, self.schedulers))

    def _compare(self) -> None:
        """List the script's `changes`, and decide whether its schedulers have to be replayed."""
        if rate_change := find_other_rate(self._old_rates, self._new_rates):
            self.changes.append(rate_change)
            self._needs_replay = self._can_replay
        if change := find_other_count(self._saved_schedulers, self.schedulers):
            self.changes.append(change)
            self._needs_replay = True
            return
        for old, scheduler, start in zip(self._saved_schedulers, self.schedulers, self._starts, strict=True):
            if change := old.find_change(scheduler, start, self._saved.warn, has_other_rate=rate_change is not None):
                self.changes.append(change)
                self._needs_replay |= _counts_steps(scheduler) or old.name != start["name"]

    def follow(self) -> None:
        """Set `states`, and give the saved optimizer the rates of the script's schedule. May raise OptionsError."""
        groups = self.optimizer.param_groups
        before = [dict(group) for group in groups]
        if self._needs_replay:
            self._replay()
            keys = self._list_scheduled_keys()
        else:
            self._merge()
            keys = ["lr", "initial_lr"] if "initial_lr" in groups[0] else ["lr"]
        new_groups = [
            {key: copy.deepcopy(value) for key, value in group.items() if key in keys or value is not old.get(key)}
            for group, old in zip(groups, before, strict=True)
        ]
        with self._objects.edit_saved_optimizer(self._saved.objects, self._number):
            for group, new in zip(self.optimizer.param_groups, new_groups, strict=False):
                for key in group.keys() & keys:
                    del group[key]
                group.update(new)

        names = self._name_settings(keys)
        kept = {name: text for name, text in self._saved.initial_settings.items() if name not in names}
        followed = {name: text for name, text in self._objects.initial_settings.items() if name in names}
        self._saved.objects["initial_settings"] = kept | followed

    def _merge(self) -> None:
        """Scale the saved rates by the change of the initial rates, and put the new settings into `states`."""
        groups = zip(self.optimizer.param_groups, self._saved_groups, self._old_rates, self._new_rates, strict=False)
        for group, saved_group, old, new in groups:
            rate = saved_group["lr"]
            if None not in (old, new) and old != new:
                rate = rate * (new / old) if old and rate != old else new
            group["lr"] = rate
        schedulers = zip(self._saved_schedulers, self.schedulers, self._starts, strict=True)
        for index, (old, scheduler, start) in enumerate(schedulers):
            changed = {path.partition(".")[0] for path in old.find_other_settings(start)}
            if self._old_rates != self._new_rates:
                changed.add("base_lrs")
            elif changed and not isinstance(scheduler, ReduceLROnPlateau):
                self.is_delayed = True
            if isinstance(scheduler, ReduceLROnPlateau) and "mode" in changed:
                changed |= {"best", "num_bad_epochs"}
            settings = {key: value for key, value in scheduler.state_dict().items() if key in changed}
            self.states[index] = old.state | copy.deepcopy(settings)

    def _replay(self) -> None:
        """Step the script's schedulers to the saved position. A new plateau scheduler begins there."""
        position = self._find_position()
        starts = [start["position"] or 0 for start in self._starts]  # -1 if the script has set `last_epoch` back
        mark_stepped(self.optimizer)
        try:
            for step in range(min([0, *starts]), position):
                for scheduler, start in zip(self.schedulers, starts, strict=True):
                    if step >= start:
                        scheduler.step()
        except Exception as error:
            self._refuse(
                f"the scheduler cannot take the {position} steps of the saved run ({describe_error(error)}): make it "
                "as long as the whole run"
            )
        self.states = [copy.deepcopy(scheduler.state_dict()) for scheduler in self.schedulers]

    def _find_position(self) -> int:
        """Return the steps that the script's schedulers are to have taken. Raise OptionsError if that is not known."""
        epochs = self._saved.epochs
        if self._saved_schedulers and len(self._saved_groups) > len(self.optimizer.param_groups):
            self._refuse(
                "nnlo cannot tell the new rates of the parameter groups that the loop has added: create the optimizer "
                "with all of its groups"
            )
        if all(isinstance(scheduler, ReduceLROnPlateau) for scheduler in self.schedulers):
            return 0
        if not self._saved_schedulers and all(start["position"] for start in self._starts):
            return 0  # the script has stepped its new schedulers itself
        if not (self._saved_schedulers or epochs or self._saved.step):
            return 0
        if not self._saved_schedulers:
            self._refuse(
                "nnlo cannot tell how often the loop steps a new scheduler: before run.prepare(), step it as the loop "
                f"would have in the {epochs} epochs and {self._saved.step} steps so far"
            )
        if not self._can_replay:
            self._refuse("nnlo cannot tell how the loop steps these schedulers: create them as in the saved run")
        position = read_position(self._saved_schedulers[0].state) or 0
        counts_batches = position > epochs + 1
        return round(position * self._saved.step_ratio) if counts_batches else position

    def _refuse(self, advice: str) -> NoReturn:
        raise OptionsError(f"restore: {describe_changes(self.changes)}: {advice}, or train without restore=")


def _counts_steps(scheduler: Any) -> bool:
    """Whether the scheduler's state has its position, and its `step` needs no argument such as an epoch or a loss."""
    if isinstance(scheduler, ReduceLROnPlateau) or read_position(scheduler.state_dict()) is None:
        return False
    try:
        inspect.signature(scheduler.step).bind()
    except (AttributeError, TypeError):
        return False
    return True


def follow_script(objects: LoopObjects, saved: SavedScript) -> None:
    """Replace the optimizers' settings and the schedulers in a worker's saved state, where the script's differ.

    Call this before anything is loaded into `objects`. Raises OptionsError if a new schedule cannot be taken to the
    saved step, or if a finished run had other settings.
    """
    saved_classes = [class_name for class_name, _ in saved.objects["optimizers"]]
    if saved_classes != [type(optimizer).__name__ for optimizer in objects.first_optimizers]:
        return  # loading refuses other optimizers
    schedules = [_Schedule(objects, saved, number) for number in range(len(objects.first_optimizers))]
    if saved.is_finished:
        if differences := [change for one in schedules for change in (*one.changes, *one.setting_changes)]:
            refuse_finished("restore", describe_changes(differences))
        return
    changed = [schedule for schedule in schedules if schedule.changes]
    for schedule in schedules:
        if schedule.changes:
            schedule.follow()
        if any(schedule.other_settings):
            schedule.take_other_settings()
    if not changed:
        return

    # The saved list of objects gets the script's schedulers, at the script's places.
    others = saved.list_non_schedulers()
    states = [iter(schedule.states) for schedule in schedules]
    for index, start in enumerate(objects.scheduler_starts):
        if start:
            others.insert(index, [start["name"], next(states[start["optimizer"]])])
    saved.objects["others"] = others

    changes = describe_changes([change for schedule in changed for change in schedule.changes])
    outcome = f"the new schedule goes on from step {saved.step}"
    if any(schedule.is_delayed for schedule in changed):
        outcome = "the new schedule begins only when the loop next steps the scheduler, since nnlo cannot step it"
    saved.warn(f"{changes}: {outcome}")
