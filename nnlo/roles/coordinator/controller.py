"""Rank 0's decisions about a running training: it runs the scheduler, and follows what callbacks change.

Both act on a torch optimizer that takes no steps, and on rank 0's copy of the model, just as they would in a plain
loop. The outcome is a `Control`, which reaches all other ranks (see `nnlo.roles.control`).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from nnlo.adapter import adapter_of
from nnlo.checkpoint import fit_schedule
from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.checkpoint.schedule_changes import Change, describe_changes, describe_start, list_scheduled_keys
from nnlo.checkpoint.scheduler_state import SchedulerState
from nnlo.errors import OptionsError, TrainingError, describe_error
from nnlo.logs import LOG
from nnlo.migrations.schedules import upgrade_fit_schedule
from nnlo.model.inspect.fingerprint import ModelFingerprint
from nnlo.model.user_code import user_code
from nnlo.optim.scheduler_config import SchedulerConfig
from nnlo.optim.schedules import Plateau
from nnlo.optim.wrappers import drives_any
from nnlo.roles.attributes import AttributeWatcher
from nnlo.roles.context import RankContext
from nnlo.roles.control import Control
from nnlo.roles.coordinator.idle_optimizer import AbsentState, IdleOptimizer, to_plain_setting
from nnlo.roles.model_metrics import PartialMetrics
from nnlo.roles.plan import Backend
from nnlo.storage.serialize import Tree, serialize
from nnlo.torch_compat import list_step_hooks
from nnlo.training.callbacks import CallbackList
from nnlo.training.kind import Groups
from nnlo.training.metric_monitor import MeasuredNames, known_mode
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import repeats_training_scores
from nnlo.training.stopping import StoppingRule

_ONLY_NUMBERS = "only numbers can be changed, to values that are finite and not negative"


class TrainingController:
    """Turns what the scheduler and the callbacks change into a `Control` for the other ranks.

    `lr_samples` gives the position of the schedule for the next step.

    Attributes:
        control: The settings of the next step.
        idle: Holds the optimizer that the schedulers and the callbacks change.
        attributes: Follows what callbacks set in the model, the loss and the step.
        schedulers: The learning rate schedulers; only an optimizer function can give several.
        has_step_schedule: Whether a scheduler or a user's schedule gives each step new settings.
        runs_ahead: Whether the workers get these by `run_ahead`, before rank 0 has heard of the step before.
        keeps_average: Whether rank 0 adds the weights of each step to their moving average.
        awaits_validation: Whether training has to wait for each validation, whose result may change it.
        applied_lr: The first group's learning rate in the last step; None if only the schedule has changed it.
        fault: Why no step can be taken with the present settings; None if one can.

    Raises:
        OptionsError: If the scheduler cannot work.
    """

    def __init__(
        self, job: JobPlan, context: RankContext, callbacks: CallbackList, lr_samples: Callable[[], int]
    ) -> None:
        self._job = job
        self._context = context
        self._lr_samples = lr_samples
        self._epoch_samples = context.train_data.samples
        self._parameters = dict(context.module.named_parameters())
        self.idle = IdleOptimizer(job, context)
        self._lend_model = partial(callbacks.lend, context.module)
        self._watches_callbacks = callbacks.may_change_training
        self._fingerprint: ModelFingerprint | None = None
        self.attributes = AttributeWatcher(job, context)
        workers = job.topology.workers * job.topology.processes
        self._partial_metrics = PartialMetrics(context.module, context.turn is not None, workers, lr_samples)
        self._use = fit_schedule.read_optimizer_use(job, context.optimized)
        self._first_use = self._use  # when the training began, perhaps before a checkpoint
        self._saved_start = self._find_saved_start()
        if self._saved_start:
            self.idle.start_from(self._saved_start)  # before a scheduler copies the rates
        self.schedulers = build_schedulers(job, context, self.idle)
        with user_code("scheduler, state_dict"):
            self._scheduler_states = [SchedulerState(config.scheduler) for config in self.schedulers]
            if job.config.checkpoints.checkpoint:  # a state that no checkpoint can hold fails here, early
                serialize([state.state_dict() for state in self._scheduler_states])
        self._schedule: Tree | None = None  # as it is before the training
        has_step_scheduler = any(config.interval == "step" for config in self.schedulers)
        self.has_step_schedule = has_step_scheduler or job.config.schedule.is_user_code
        self.runs_ahead = False
        self._unreported: deque[tuple[Control, str | None]] = deque()  # the control and the fault of each such round
        self._position_ahead = 0  # that of the schedule after them
        self.keeps_average = job.config.ema is not None
        self._has_step_hooks = callbacks.may_change_steps
        has_plateau = any(config.is_plateau for config in self.schedulers)
        has_stopping_rule = any(isinstance(callback, StoppingRule) for callback in callbacks.callbacks)
        self.awaits_validation = (
            has_plateau
            or callbacks.may_change_epochs
            or callbacks.may_change_steps
            or (has_stopping_rule and job.config.ranks.split_batches)  # to end with the epoch of a plain loop
        )
        self.applied_lr: float | None = None
        self._loop_groups: Groups = ()
        self._groups: tuple[dict[str, Any], ...] = ()  # those of `control`, but with any invalid values
        self.fault: str | None = None
        self.control = Control()

    @property
    def is_stepwise(self) -> bool:
        """Whether rank 0 has to see each step before the next is taken."""
        return self._has_step_hooks or self.keeps_average or (self.has_step_schedule and not self.runs_ahead)

    # The optimizer and its schedulers.

    def follow_loop(self, groups: Groups) -> None:
        """Take over the settings that a custom loop has given its optimizer."""
        if groups is not self._loop_groups:
            self._loop_groups = groups
            for group, settings in zip(self.idle.optimizer.param_groups, groups, strict=True):
                group.update(settings)
            self.publish()

    def log_monitors(self) -> None:
        """Say which losses or metrics the user's plateau schedulers follow."""
        monitors = sorted({config.monitor for config in self.schedulers if config.monitor})
        if monitors and not isinstance(self._job.config.schedule, Plateau):
            LOG.info("ReduceLROnPlateau follows %s", " and ".join(monitors))

    def _step_scheduler(self, config: SchedulerConfig, *value: float) -> None:
        try:
            config.end_interval(*value)
        except Exception as error:
            raise TrainingError(f"scheduler, step: {describe_error(error)}") from error

    # The events of a training.

    def check_step(self) -> None:
        """Raise TrainingError if no step can be taken with the present settings. After the last step, any will do."""
        if fault := self._unreported[0][1] if self._unreported else self.fault:
            raise TrainingError(fault)

    def begin_step(self, lr_samples: int) -> float:
        """The factor of the learning rate for a step at that position of the schedule."""
        control = self._unreported[0][0] if self._unreported else self.control
        factor = control.factor_at(self._job, lr_samples, self._epoch_samples)
        if control.groups:
            self.applied_lr = control.groups[0]["lr"] * factor
        return factor * control.lr_ratio

    def find_rate(self, lr_samples: int) -> float | None:
        """The first group's learning rate at that position of the schedule; None if nnlo does not know it."""
        if self._schedule is None or (self._job.torch_optimizer is None and math.isnan(self._job.algorithm.rate)):
            return None
        if self.fault:
            return None
        rate: float | None = self.control.groups[0]["lr"] if self.control.groups else self._schedule["rates"][0]
        return rate and rate * self.control.factor_at(self._job, lr_samples, self._epoch_samples)

    def end_step(self, has_stepped: bool) -> None:
        """After a round has been recorded, prepare for the next step. Schedulers count it only if it `has_stepped`."""
        if self.runs_ahead:
            self._unreported.popleft()
        elif self.is_stepwise:
            self._step_schedulers(has_stepped)
            self.publish()

    def run_ahead(self, has_stepped: bool, lr_samples: int) -> Control:
        """As `end_step`, before the round is reported; returns the settings for that position of the schedule.

        This does not look at the model, which a worker in the same process may be using.
        """
        self._unreported.append((self.control, self.fault))
        self._position_ahead = lr_samples
        self._step_schedulers(has_stepped)
        self.control = replace(self.control, number=self.control.number + 1, **self._read_rates(lr_samples))
        return self.control

    def _step_schedulers(self, has_stepped: bool) -> None:
        for config in self.schedulers:
            if has_stepped and config.interval == "step":
                self._step_scheduler(config)

    def end_epoch(self) -> None:
        """Step the schedulers that go by epochs and need no validation."""
        for config in self.schedulers:
            if config.interval == "epoch" and config.monitor is None:
                self._step_scheduler(config)
                self.publish()

    def report_epoch(self, entry: Mapping[str, Any], has_extra_validation: bool) -> None:
        """Step the plateau schedulers with an epoch's entry in the history, but not with an extra validation."""
        self._partial_metrics.has_ended_epoch = True
        for config in self.schedulers:
            if has_extra_validation and config.follows_validation:
                continue
            if not config.follows_validation and repeats_training_scores(entry):
                continue
            if config.monitor is not None and config.monitor in entry:
                self._step_scheduler(config, entry[config.monitor])
                self.publish()

    @contextmanager
    def follow_callbacks(self) -> Iterator[None]:
        """Give the callbacks in the body the model in eval mode, and take over what they change.

        Raises TrainingError for what cannot take effect.
        """
        if not self._watches_callbacks:
            with self._lend_model(), self._partial_metrics.watch():
                yield
            return
        state = self.idle.optimizer.state  # which builds it, for the model as it is before any callback has run
        if self._fingerprint is not None:
            self._check_published()
        step_hooks = list_step_hooks(self.idle.optimizer)
        with self._lend_model():
            self._fingerprint = ModelFingerprint(self._context.module)
            with self.attributes.watch(), self._partial_metrics.watch():
                yield
            if self.idle.optimizer.state is not state or list_step_hooks(self.idle.optimizer) != step_hooks:
                AbsentState().refuse()
            self._check_model()
        self._fingerprint = ModelFingerprint(self._context.module)  # a model's own train() may change its weights
        self.publish()

    def check_callbacks(self) -> None:
        """Raise TrainingError if a callback has changed the training in a hook that workers do not wait for."""
        self._check_published()
        if self._fingerprint is not None:
            self._check_model(has_trained=self._context.turn is not None)

    @contextmanager
    def replacing_weights(self) -> Iterator[None]:
        """A context in which nnlo itself changes the model, so that no callback is blamed for the change."""
        self.check_callbacks()
        yield
        if self._fingerprint is not None:
            self._fingerprint = ModelFingerprint(self._context.module)

    def _check_model(self, has_trained: bool = False) -> None:
        """Raises TrainingError if the model has changed since callbacks were last followed.

        If a worker `has_trained` the same object meanwhile, only the weights are rank 0's own.
        """
        assert self._fingerprint is not None
        fingerprint = ModelFingerprint(self._context.module)
        names = [slot.name for slot in self._context.layout.parameters] if has_trained else None
        if name := fingerprint.find_change(self._fingerprint, names):
            raise TrainingError(
                f"a callback has changed '{name}' of manager.model, which has rank 0's weights: only freezing, "
                "unfreezing and plain attributes reach the workers; change the rest in forward or in a training step"
            )
        self._fingerprint = fingerprint

    def _check_published(self) -> None:
        groups = self._read_groups()
        has_same_groups = groups == self._groups or repr(groups) == repr(self._groups)  # NaN equals nothing
        if not has_same_groups or self._read_frozen() != self.control.frozen:
            raise TrainingError(
                "a callback has changed the optimizer or frozen parameters in a hook that training does not wait "
                "for: set changes_training = True in its class"
            )

    # From the optimizer and the model to a `Control`.

    def publish(self) -> None:
        """Bring `control` up to date. Raises TrainingError for a change that cannot take effect."""
        control = Control(
            number=self.control.number,
            **self._read_rates(self._position_ahead if self._unreported else self._lr_samples()),
            frozen=self._read_frozen() if self._watches_callbacks else (),
            is_stepwise=self.is_stepwise,
            changes_each_step=self.runs_ahead,
            attributes=dict(self.attributes.changes),
        )
        if control != self.control:
            self.control = replace(control, number=control.number + 1)

    def _read_rates(self, lr_samples: int) -> dict[str, Any]:
        """The fields of a `Control` that follow the optimizer and the schedule."""
        groups = self._adopt_groups(self._read_groups())
        lr_ratio = 1.0
        if groups and (initial_lr := max(group["lr"] for group in self.idle.initial)):
            lr_ratio = max(group["lr"] for group in groups) / initial_lr
        return {"groups": groups, "lr_ratio": lr_ratio, "schedule_factor": self._read_schedule(lr_samples)}

    def _adopt_groups(self, groups: tuple[dict[str, Any], ...]) -> tuple[dict[str, Any], ...]:
        """Keep these settings, and return them for a `Control`.

        An invalid value is replaced, since a worker may take a step before `check_step` ends the training.
        """
        self._groups = groups
        self.fault = None
        valid_groups = tuple(dict(group) for group in groups)
        for group, initial in zip(valid_groups, self.idle.initial, strict=False):
            for name, value in group.items():
                if not _is_valid(value):
                    self.fault = self.fault or _describe_setting(name, value, _ONLY_NUMBERS)
                    group[name] = 0.0 if name == "lr" else initial[name]
        return valid_groups

    def _read_schedule(self, position: int) -> float | None:
        """The next factor of a user's own schedule, which is not asked for the time after the last step."""
        job = self._job
        if not job.config.schedule.is_user_code:
            return None
        if job.schedule_epoch(position, self._epoch_samples) >= (job.rounds_in_epochs or job.epochs):
            return self.control.schedule_factor
        return float(job.schedule_factor(position, self._epoch_samples))

    def _read_groups(self) -> tuple[dict[str, Any], ...]:
        """The settings that have ever changed in each group, and all learning rates; empty if none has changed."""
        if not self.idle.initial:
            return ()
        if len(self.idle.optimizer.param_groups) != len(self.idle.initial):
            raise TrainingError("the optimizer's parameter groups cannot be added or removed: give all from the start")
        groups = []
        has_changed = bool(self._groups)
        for index, (group, initial) in enumerate(zip(self.idle.optimizer.param_groups, self.idle.initial, strict=True)):
            published = self._groups[index] if self._groups else {}
            settings = {name: to_plain_setting(group[name]) for name in initial}
            changed = {name: value for name, value in settings.items() if name in published or value != initial[name]}
            for name, value in changed.items():
                self._check_setting(name, value, is_new=not initial[name] and name not in published)
            has_changed |= bool(changed)
            groups.append({"lr": settings.get("lr"), **changed})
        if has_changed and any(group["lr"] is None for group in groups):
            raise TrainingError("a scheduler or a callback cannot change an optimizer whose groups have no 'lr'")
        return tuple(groups) if has_changed else ()

    def _check_setting(self, name: str, value: Any, is_new: bool) -> None:
        numbers = value if isinstance(value, tuple) else (value,)
        is_shared = self._context.plan.backend is Backend.SHARED_MEMORY and self._context.device.type == "cpu"
        fault = None
        if not all(isinstance(number, float | complex) for number in numbers):  # a root of a negative float is complex
            fault = _ONLY_NUMBERS
        elif self._job.torch_optimizer is None and name != "lr":
            fault = "this --mode has no torch optimizer, so only lr can be changed"
        elif self._job.torch_optimizer is None and math.isnan(self._job.algorithm.rate):
            fault = "this --mode has no learning rate"
        elif name == "momentum" and is_new and (is_shared or self._unreported or self._lr_samples()):
            fault = "give the optimizer a momentum above 0 from the start"
        if fault:
            raise TrainingError(_describe_setting(name, value, fault))

    def _read_frozen(self) -> tuple[tuple[int, int], ...]:
        slots = self._context.layout.parameters
        trainable = {name for name, parameter in self._parameters.items() if parameter.requires_grad}
        unknown = trainable.difference(slot.name for slot in slots)
        if unknown and not self._job.kind.is_loop:  # a loop may unfreeze them itself
            raise TrainingError(
                f"a callback has unfrozen '{min(unknown)}', which was frozen when the model was built: build it "
                "trainable, and freeze it in on_train_begin"
            )
        frozen = tuple((slot.offset, slot.offset + slot.size) for slot in slots if slot.name not in trainable)
        if frozen and not self._job.algorithm.keeps_missing:
            raise TrainingError(
                "a callback has frozen parameters, which this --mode or --compress cannot do during training: freeze "
                "them when the model is built, or choose downpour, allreduce, local, easgd or dsgd, uncompressed"
            )
        return frozen

    # Checkpoints.

    @property
    def repeated_steps(self) -> int:
        """The steps that the script's Keras optimizer has taken since the saved run began, which a resume undoes."""
        return (self._use.steps or 0) - (self._first_use.steps or 0)

    def _find_saved_start(self) -> list[float]:
        """The saved run's initial rates if they have to replace those of a used optimizer; else none."""
        restored = self._context.restored
        if restored is None or restored.master.controller is None:
            return []
        may_change_rates = self._watches_callbacks or self._job.scheduler is not None
        if not fit_schedule.has_trained_rates(self._job, restored, self._use, may_change_rates):
            return []
        rates: list[Any] = restored.master.initial_rates
        own = [group.get("lr") for group in self.idle.optimizer.param_groups]
        return rates if len(rates) == len(own) and None not in (*rates, *own) else []

    def note_schedule(self) -> None:
        """Keep the schedule as it is before the training, by which a resumed run tells what has changed.

        The keys are part of the file format.
        """
        groups = self.idle.initial or self.idle.build().param_groups
        rates = [to_plain_setting(group.get("lr")) for group in groups]
        states = [state.state_dict() for state in self._scheduler_states]
        starts = [
            describe_start(one.scheduler, state, interval=one.interval, frequency=one.frequency, monitor=one.monitor)
            for one, state in zip(self.schedulers, states, strict=True)
        ]
        in_optimizer = adapter_of(self._context.module).describe_rate_schedule(self._job)
        self._schedule = {"rates": rates, "schedulers": starts, "in_optimizer": in_optimizer}
        self._schedule["settings"] = fit_schedule.spell_settings(groups)

    def list_changes(self, restored: RestoredCheckpoint) -> list[Change]:
        """How the schedule and the optimizer's settings differ from the saved run's. May raise OptionsError."""
        assert self._schedule is not None
        changes, _ = self._compare_schedule(restored)
        changes += fit_schedule.find_formula_changes(self._job, restored, self._schedule)
        return changes + fit_schedule.find_setting_changes(restored, self._schedule)

    def _compare_schedule(self, restored: RestoredCheckpoint) -> tuple[list[Change], bool]:
        """What makes the saved rates void, and whether a scheduler of the script has gone on since the run began."""
        state = restored.master.controller
        groups = self.idle.optimizer.param_groups if self.schedulers else []
        upgrade_fit_schedule(restored, self._job, self._context, self._schedule, self.schedulers, groups)
        fit_schedule.check_scaled_rate(restored, self._schedule)
        is_used = self._job.instances is not None and fit_schedule.has_used_scheduler(state, self._schedule)
        changes = fit_schedule.find_changes(
            self._job, state, self._schedule, self.schedulers, self._watches_callbacks, is_used
        )
        return changes, is_used

    def state_dict(self) -> Tree:
        """The controller's part of a checkpoint. The keys are part of the file format."""
        names = [slot.name for slot in self._context.layout.parameters]
        schedulers = [scheduler.state_dict() for scheduler in self._scheduler_states]
        return {
            "groups": list(self._groups),
            "initial_lrs": [group.get("lr") for group in self.idle.initial],
            "frozen": [name for name in names if not self._parameters[name].requires_grad],
            "scheduler": schedulers[0] if schedulers else None,
            "further_schedulers": schedulers[1:],
            "schedulers_waited": [config.waited for config in self.schedulers],
            "applied_lr": self.applied_lr,
            "attributes": dict(self.attributes.changes),
            "optimizer_use": self._first_use._asdict(),
            **({"schedule": self._schedule} if self._schedule else {}),
        }

    def load_state_dict(self, state: Tree) -> None:
        """Restore a `state_dict`. This also undoes what callbacks have changed since the controller was built."""
        if state["groups"] or state["frozen"] or self.idle.initial:
            groups = self.idle.optimizer.param_groups
            saved_groups = state["groups"] or self.idle.initial
            for group, initial, saved in zip(groups, self.idle.initial, saved_groups, strict=True):
                changed = [name for name in initial if to_plain_setting(group[name]) != initial[name]]
                group.update({name: saved.get(name, initial[name]) for name in {*saved, *changed}})
        for slot in self._context.layout.parameters:
            self._parameters[slot.name].requires_grad_(slot.name not in state["frozen"])
        self._watches_callbacks |= bool(state["frozen"])
        schedulers = [] if state["scheduler"] is None else [state["scheduler"], *state["further_schedulers"]]
        for scheduler, saved in zip(self._scheduler_states, schedulers, strict=False):
            scheduler.load_state_dict(saved)
        for config, waited in zip(self.schedulers, state["schedulers_waited"], strict=False):
            config.waited = waited
        self.applied_lr = state["applied_lr"]
        self.attributes.restore(state["attributes"])
        valid_groups = self._adopt_groups(tuple(state["groups"]))
        self.control = replace(self.control, number=self.control.number + 1, groups=valid_groups)

    def resume(self, restored: RestoredCheckpoint) -> None:
        """Load the controller's part of a checkpoint. If the schedule has changed, that part gets the new schedule.

        Raises:
            OptionsError: If the new schedule cannot be taken to the saved step.
        """
        state = restored.master.controller
        if self._schedule is None:  # `Coordinator` skips `note_schedule` for a custom loop, which has its own
            self.load_state_dict(state)
            return
        groups = self.idle.optimizer.param_groups if self.schedulers else []
        changes, is_used = self._compare_schedule(restored)
        first_use = self._use.read_first(state["optimizer_use"])
        if self._use.is_since(first_use) and (self._saved_start or not changes):
            self._first_use = first_use  # for later checkpoints, with which the script may have new objects again
            if not changes:
                self._schedule["schedulers"] = state["schedule"]["schedulers"]
        if self._saved_start:
            # The other ranks have the used rates, until a `Control` replaces them.
            state["groups"] = state["groups"] or [{"lr": rate} for rate in self._saved_start]
            if not (is_used or any("initial_lr" in group for group in groups)):
                self.idle.start_from(self._saved_start)  # a new plateau scheduler has brought the used rates back
        if changes and (self.schedulers or state["groups"]):
            self._start_new_schedule(restored, changes, needs_replay=not is_used)
        else:
            self.load_state_dict(state)
        if changes := changes + fit_schedule.find_formula_changes(self._job, restored, self._schedule):
            outcome = f"the new schedule goes on from step {restored.rounds}"
            if self.schedulers and self._watches_callbacks:
                outcome += ", without any change that a callback has made to the rate until then"
            LOG.warning("--restore: %s: %s", describe_changes(changes), outcome)

    def _start_new_schedule(self, restored: RestoredCheckpoint, changes: list[Change], needs_replay: bool) -> None:
        """Load the saved state but for its schedule, and put this job's schedule there, as it is at the saved step."""
        state = restored.master.controller
        groups = self.idle.optimizer.param_groups
        try:
            if needs_replay:
                fit_schedule.replay_schedulers(self._job, restored, self.schedulers, self._context.train_data.batches)
        except Exception as error:
            raise OptionsError(
                f"--restore: {describe_changes(changes)}: the scheduler cannot take the steps of the saved run "
                f"({describe_error(error)}): make it as long as the whole run"
            ) from error
        kept_groups = []
        has_cycled = any(each.cycles_momentum for each in fit_schedule.list_saved_schedulers(state))
        for group, initial, saved in zip(groups, self.idle.initial, state["groups"] or [{}] * len(groups), strict=True):
            scheduled = list_scheduled_keys([group], has_cycled)
            own = {name: to_plain_setting(group[name]) for name in initial}
            replayed = {name: value for name, value in own.items() if value != initial[name]}
            reset = {name: own[name] for name in scheduled if name in own and name in {"lr", *saved}}
            kept_groups.append({name: value for name, value in saved.items() if name in own} | reset | replayed)
        self.load_state_dict(state | {"groups": kept_groups, "scheduler": None, "schedulers_waited": ()})
        if not state["groups"]:
            self.control = replace(self.control, groups=self._adopt_groups(()))
        self.publish()
        state.update(self.state_dict())  # which is loaded again after the callbacks' first hooks


def _is_valid(setting: object) -> bool:
    """Whether a step can use this number, or this tuple of numbers."""
    numbers = setting if isinstance(setting, tuple) else (setting,)
    return all(isinstance(number, int | float) and 0 <= number < math.inf for number in numbers)


def _describe_setting(name: str, value: object, fault: str) -> str:
    return f"a scheduler or a callback has set the optimizer's {name} to {value!r}: {fault}"


def build_schedulers(job: JobPlan, context: RankContext, idle: IdleOptimizer) -> list[SchedulerConfig]:
    """The job's schedulers, built for the idle optimizer. Raises OptionsError if one cannot work."""
    if job.scheduler is None:
        return []
    with user_code("scheduler"):
        built = job.scheduler(idle.optimizer)
    if isinstance(built, list) and built and isinstance(built[0], SchedulerConfig):
        configs = built
    elif drives_any(built, [idle.optimizer]) and hasattr(built, "step"):
        configs = [SchedulerConfig(built, job.scheduler_interval)]
    else:
        raise OptionsError("scheduler: the function must return an lr_scheduler for the optimizer that it is given")
    for config, (_, _, interval) in zip(configs, job.scheduler_intervals, strict=False):
        config.interval = interval
    for config in configs:
        config.monitor = _find_monitor(job, context, config) if config.is_plateau else None
    return configs


def _find_monitor(job: JobPlan, context: RankContext, config: SchedulerConfig) -> str:
    """The metric that a plateau scheduler follows: by default the loss or, in mode "max", the first score.

    Raises:
        OptionsError: If there is none, or if the first of several candidates may as well be an error.
    """
    if config.interval == "step":
        raise OptionsError("a plateau scheduler is stepped by epoch: drop the scheduler interval 'step'")
    if config.monitor is not None:
        known = list(job.metric_names)
        if context.val_data:
            known += [f"val_{name}" for name in job.validation_names]
        if config.monitor not in known:
            raise OptionsError(f"the scheduler's monitor is '{config.monitor}': choose one of {', '.join(known)}")
        return config.monitor
    maximizes = getattr(config.scheduler, "mode", None) == "max"
    measured = MeasuredNames(job.metrics, False, job.loss.step)
    names = job.validation_names if context.val_data else job.metric_names
    scores = [name for name in names if known_mode(name, measured) != "min"]
    if maximizes and not scores:
        raise OptionsError(
            "scheduler: ReduceLROnPlateau(mode='max') has no metric to follow: give a metric such as acc"
        )
    if maximizes and len(scores) > 1 and known_mode(scores[0], measured) is None:
        raise OptionsError(
            f"scheduler: ReduceLROnPlateau(mode='max') may follow {' or '.join(scores)}: is less of {scores[0]} "
            "better, or more? set that metric's higher_is_better, or let an optimizer function return the scheduler "
            "with its 'monitor'"
        )
    name = scores[0] if maximizes else "loss"
    return f"val_{name}" if context.val_data else name
