"""Learning-rate schedules: a factor of the learning rate as a function of the epoch.

    from nnlo.optim import Schedule
    Schedule.of("cosine", {"end": 0.01}, warmup=0.5).factor(epoch=3.2, epochs=10)

Epochs are fractional: the number of samples applied to the centre weights, divided by the number of training samples.
A schedule therefore means the same with any number of workers and any batch size.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from typing import Any, TypeAlias

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from nnlo.errors import OptionsError
from nnlo.options import Options, option
from nnlo.registry import Registry

ScheduleFunction: TypeAlias = "Callable[[float], float]"
#: Makes one of torch's learning rate schedulers for an optimizer.
SchedulerFunction: TypeAlias = "Callable[[Any], Any]"

#: The number of points at which a schedule is checked before training.
_CHECKED_POINTS = 1000
#: Keeps a whole number of steps from being rounded down because of a floating-point error.
_STEP_TOLERANCE = 1e-6


@dataclass(frozen=True, kw_only=True)
class Schedule(Options):
    """Base class of all schedules: a linear warm-up from 0 over `warmup` epochs, followed by `decay`."""

    warmup: float = option(0.0, help="epochs of linear warm-up before the schedule begins", at_least=0)

    @classmethod
    def of(
        cls,
        what: str | Schedule | ScheduleFunction | None = None,
        params: Mapping[str, Any] | None = None,
        warmup: float = 0.0,
    ) -> Schedule:
        """Create a schedule from its name and parameters, or from a function of the epoch. Raises OptionsError.

        If `what` is a schedule already, it is returned unchanged.
        """
        if isinstance(what, Schedule) or (callable(what) and not isinstance(what, str)):
            if params or warmup:
                raise OptionsError("schedule: parameters and warm-up go with the name of a schedule")
            return what if isinstance(what, Schedule) else FunctionSchedule(function=what)
        if not isinstance(what, str | None):
            raise OptionsError(f"schedule must be a name, a Schedule or a function of the epoch, not {what!r}")
        name = what or "constant"
        kind = SCHEDULES[name]
        known = schedule_parameters(name)
        if unknown := sorted(set(params or {}) - set(known)):
            others = ", ".join(schedules_with_parameter(unknown[0]))
            fix = f"name a --schedule that has it: {others}" if others else "drop it or name another --schedule"
            has = f"it has {', '.join(known) or 'none'}"
            raise OptionsError(f"--schedule-params: --schedule {name} has no parameter '{unknown[0]}': {has}; {fix}")
        if warmup < 0:
            raise OptionsError(f"--warmup must be at least 0, not {warmup:g}")
        try:
            return kind(warmup=warmup, **(params or {}))
        except OptionsError as error:
            raise OptionsError(f"--schedule-params: {str(error).removeprefix('--')}") from None

    @abstractmethod
    def decay(self, epoch: float, epochs: float) -> float:
        """The factor of the learning rate at `epoch` of `epochs`, both counted from the end of the warm-up."""

    @property
    def is_user_code(self) -> bool:
        """Whether it may depend on more than the epoch, so that only rank 0 can compute it."""
        return isinstance(self, FunctionSchedule) or type(self).__module__ != __name__

    def factor(self, epoch: float, epochs: float) -> float:
        """The factor of the learning rate at `epoch` of `epochs`, warm-up included."""
        if epoch < self.warmup:
            return epoch / self.warmup
        return self.decay(epoch - self.warmup, epochs - self.warmup)

    def checked(self, epochs: float, step_epochs: float = 0.0) -> Schedule:
        """Check this schedule over this many epochs, and return it.

        A user's own schedule is checked until the last step begins, which is at most `step_epochs` before the end.

        Raises OptionsError if the warm-up is longer than `epochs`, or if the factor is ever negative or not finite.
        """
        if self.warmup > epochs:
            raise OptionsError(f"--warmup {self.warmup:g} is longer than --epochs {epochs:g}: shorten the warm-up")
        last = max(0.0, epochs - step_epochs) if self.is_user_code else epochs
        for point in range(_CHECKED_POINTS):  # the last step is taken before the end
            epoch = min(epochs * point / _CHECKED_POINTS, last)
            try:
                factor = float(self.factor(epoch, epochs))
            except OverflowError:
                factor = math.inf
            if not (math.isfinite(factor) and factor >= 0):
                raise OptionsError(
                    f"--schedule: in epoch {epoch:.3g} the learning rate would be multiplied by {factor:g}: "
                    "give parameters that keep it finite and not negative (--schedule-params)"
                )
        return self

    def recorded(self) -> dict[str, Any]:
        names = [name for name in SCHEDULES if SCHEDULES[name] is type(self)]
        return {"name": names[0] if names else type(self).__name__, **super().recorded()}


@dataclass(frozen=True, kw_only=True)
class Constant(Schedule):
    """The learning rate does not change."""

    def decay(self, epoch: float, epochs: float) -> float:
        return 1.0


@dataclass(frozen=True, kw_only=True)
class Step(Schedule):
    """The learning rate is multiplied by `by` after every `every` epochs."""

    every: float = option(10.0, help="epochs between two steps", above=0)
    by: float = option(0.1, help="factor by which each step multiplies the learning rate", above=0)

    def decay(self, epoch: float, epochs: float) -> float:
        return float(self.by ** math.floor(epoch / self.every))


@dataclass(frozen=True, kw_only=True)
class Exponential(Schedule):
    """The learning rate decays continuously, by a factor of `by` per epoch."""

    by: float = option(0.9, help="factor by which each epoch multiplies the learning rate", above=0)

    def decay(self, epoch: float, epochs: float) -> float:
        return float(self.by**epoch)


@dataclass(frozen=True, kw_only=True)
class Linear(Schedule):
    """The learning rate changes linearly to `end` times its initial value."""

    end: float = option(0.0, help="fraction of the learning rate that is left at the end", at_least=0)

    def decay(self, epoch: float, epochs: float) -> float:
        return 1.0 + (self.end - 1.0) * _progress(epoch, epochs)


@dataclass(frozen=True, kw_only=True)
class Log(Schedule):
    """The learning rate falls to `end` times its initial value, linearly on a logarithmic scale."""

    end: float = option(0.1, help="fraction of the learning rate that is left at the end", above=0)

    def decay(self, epoch: float, epochs: float) -> float:
        return float(self.end ** _progress(epoch, epochs))


@dataclass(frozen=True, kw_only=True)
class Cosine(Schedule):
    """The learning rate follows half a cosine to `end` times its initial value.

    Loshchilov and Hutter 2017, arXiv 1608.03983, eq. 5.
    """

    end: float = option(0.0, help="fraction of the learning rate that is left at the end", at_least=0)

    def decay(self, epoch: float, epochs: float) -> float:
        return self.end + (1.0 - self.end) * 0.5 * (1.0 + math.cos(math.pi * _progress(epoch, epochs)))


@dataclass(frozen=True, kw_only=True)
class Plateau(Schedule):
    """The learning rate is multiplied by `by` when the validation loss, or else the training loss, stops falling."""

    by: float = option(0.1, help="factor by which each reduction multiplies the learning rate", above=0, below=1)
    patience: int = option(10, help="epochs without improvement that are tolerated", at_least=0)
    min_lr: float | None = option(None, help="lower bound on the learning rate", at_least=0)

    def decay(self, epoch: float, epochs: float) -> float:
        return 1.0

    def build_scheduler(self, optimizer: Optimizer) -> ReduceLROnPlateau:
        """The scheduler that makes the reductions."""
        return ReduceLROnPlateau(optimizer, factor=self.by, patience=self.patience, min_lr=self.min_lr or 0)

    def recorded(self) -> dict[str, Any]:
        return {name: value for name, value in super().recorded().items() if value is not None or name != "min_lr"}


@dataclass(frozen=True, kw_only=True)
class FunctionSchedule(Schedule):
    """A user's own function from the epoch, a float, to the factor of the learning rate."""

    function: Callable[[float], float] = option(None, help="a function of the epoch")

    def decay(self, epoch: float, epochs: float) -> float:
        value = self.function(epoch)
        try:
            return float(value)
        except (TypeError, ValueError):
            raise OptionsError(
                f"--schedule: the function gives {value!r} for epoch {epoch:.3g}: it must return a number"
            ) from None

    def recorded(self) -> dict[str, Any]:
        return {"name": getattr(self.function, "__qualname__", repr(self.function))}


SCHEDULES: Registry[type[Schedule]] = Registry("schedule")
SCHEDULES.register("constant", Constant)
SCHEDULES.register("step", Step)
SCHEDULES.register("exponential", Exponential)
SCHEDULES.register("cosine", Cosine)
SCHEDULES.register("linear", Linear)
SCHEDULES.register("log", Log)
SCHEDULES.register("plateau", Plateau)


def choose_scheduler(
    schedule: Schedule, given: SchedulerFunction | None, hook: SchedulerFunction | None
) -> SchedulerFunction | None:
    """What makes the scheduler of a run, if it has one. Raises OptionsError if the arguments do not fit together.

    `given` is the argument `scheduler`. The model's `get_scheduler`, `hook`, gives way to it and to "plateau".
    """
    if given is not None and not callable(given):
        raise OptionsError("scheduler must be a function of the optimizer, as lambda optimizer: StepLR(optimizer, 10)")
    if isinstance(schedule, Plateau):
        if given is not None:
            raise OptionsError("--schedule plateau is a scheduler itself: drop it, or scheduler")
        return schedule.build_scheduler
    return given or hook


def factor_by_steps(
    schedule: Schedule, warmup_steps: float, epoch: float, epochs: float, epoch_steps: float, has_long_step: bool
) -> float:
    """The factor of a schedule that follows a warm-up in steps, as in transformers.

    The step follows from the epoch, so that the schedule still ends with a run that loses workers, or resumes with
    others. If the last step of an epoch has fewer samples, the others end up to one step after their share of the
    epoch, so rounding down gives the exact step. If it has a leftover sample more, they end just before their share.

    Args:
        warmup_steps: The steps of the warm-up, or below 1 their share of all steps.
        epoch: The epochs that are over, with a fraction.
        epochs: The length of the run.
        epoch_steps: The steps of an epoch.
        has_long_step: Whether all of these are full, and leftover samples have joined one of them.
    """
    position = epoch * epoch_steps
    step = round(position) if has_long_step else math.floor(position + _STEP_TOLERANCE)
    steps = round(epochs * epoch_steps)
    warmup = int(warmup_steps) if warmup_steps >= 1 else math.ceil(steps * warmup_steps)
    if step < warmup:
        return step / warmup
    return schedule.factor((step - warmup) / epoch_steps, (steps - warmup) / epoch_steps)


def _progress(epoch: float, epochs: float) -> float:
    """The fraction of the epochs that is over, at most 1."""
    return min(1.0, epoch / epochs) if epochs > 0 else 1.0


def schedule_parameters(schedule: str) -> list[str]:
    """The parameters of a schedule, by its name."""
    return [field.name for field in fields(SCHEDULES[schedule]) if field.name != "warmup"]


def schedules_with_parameter(parameter: str) -> list[str]:
    """The schedules with a parameter of that name."""
    return [name for name in SCHEDULES if parameter in schedule_parameters(name)]
