"""The length that a learning rate scheduler of torch states, whether a run fits it, and whether it counts steps.

nnlo knows the lengths of `OneCycleLR`, `CosineAnnealingLR`, `PolynomialLR` and a falling `LinearLR`, also within
`SequentialLR` and `ChainedScheduler`, and of Keras' `CosineDecay` and `PolynomialDecay`. A resumed run is not checked.

If a custom loop's scheduler states a length, such as `T_max`, that exceeds the batches that a worker gets in the whole
training, nnlo warns before the first step. nnlo notices any other wrong length only when the training ends, and warns
then.

A length that equals the run's epochs means epochs, whatever the class. Otherwise a scheduler counts steps if it is a
`OneCycleLR`, a `CyclicLR` or a warm-up of transformers, if it has such a part, or if it ends with the run's last step.
A script may count the steps with or without each epoch's short batch, and be off by one. A length that is only near
that count may be so by chance, as in a short trial of a schedule for many epochs. All other schedulers count epochs.
Where the length is only near the steps, or epochs make little sense, the user has to say what the scheduler counts.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any

from torch.optim import lr_scheduler

#: A schedule fits a run whose steps differ by this share, or by one step.
_TOLERANCE = 0.1
_LENGTH_ARGUMENTS: dict[type[lr_scheduler.LRScheduler], str] = {
    lr_scheduler.OneCycleLR: "total_steps",
    lr_scheduler.CosineAnnealingLR: "T_max",
    lr_scheduler.PolynomialLR: "total_iters",
    lr_scheduler.LinearLR: "total_iters",
}
#: A longer warm-up that outlasts the run is unlikely to count epochs.
_LONGEST_EPOCH_WARM_UP = 40
#: A function that rises for longer than this and the run is no warm-up.
_LONGEST_WARM_UP = 100_000
#: A longer schedule is unlikely to count epochs.
_MOST_EPOCHS = 300
#: A `LambdaLR` has ended if its factor has fallen to this share of the factor in the middle of the run.
_FINAL_SHARE = 1e-9


@dataclass(frozen=True)
class SchedulerLength:
    """When a schedule reaches its final rate.

    Attributes:
        name: The class of its last part.
        argument: The argument of that class that gives the length.
        value: The value of the argument.
        start: The steps before the last part, such as those of a warm-up.
        taken: The steps that the schedule has taken already.
        is_strict: Whether a step beyond the end raises an error.
    """

    name: str
    argument: str
    value: int
    start: int = 0
    taken: int = 0
    is_strict: bool = False

    @property
    def remaining(self) -> int:
        """The steps until the end."""
        return self.start + self.value - self.taken

    def fits(self, steps: int, rounding: int = 0) -> bool:
        """Whether so many steps complete the schedule; a script that rounds down may count `rounding` steps fewer."""
        margin = max(1, _TOLERANCE * steps)
        least = steps if self.is_strict else steps - max(margin, rounding)
        return least <= self.remaining <= steps + margin or self.value - self.taken == steps > self.start

    def advise(self, steps: int) -> str:
        """What to write for a run of so many steps."""
        total = self.taken + steps
        if total <= self.start:
            return f"shorten its parts to {total} steps in all"
        return f"write {self.argument}={total - self.start}"

    def __str__(self) -> str:
        return f"the schedule with {self.name}({self.argument}={self.value}) ends after {self.remaining} steps"


def find_length(scheduler: object) -> SchedulerLength | None:
    """None for a warm-up, a scheduler without an end, a subclass with a formula of its own, or any other object."""
    if not isinstance(scheduler, lr_scheduler.LRScheduler):
        return None
    state = vars(scheduler)
    if isinstance(scheduler, lr_scheduler.SequentialLR):
        last = find_length(state["_schedulers"][-1])
        start = max(state["_milestones"], default=0)
        return last and replace(last, start=start + last.start, taken=scheduler.last_epoch)
    if isinstance(scheduler, lr_scheduler.ChainedScheduler):
        lengths = filter(None, map(find_length, state["_schedulers"]))
        return max(lengths, key=lambda length: length.remaining, default=None)
    if isinstance(scheduler, lr_scheduler.LinearLR) and scheduler.end_factor >= scheduler.start_factor:
        return None
    for kind, argument in _LENGTH_ARGUMENTS.items():
        if type(scheduler).get_lr is kind.get_lr:
            is_strict = kind is lr_scheduler.OneCycleLR
            return SchedulerLength(kind.__name__, argument, state[argument], 0, scheduler.last_epoch, is_strict)
    return None


class UnclearInterval(Exception):
    """A scheduler may count epochs or steps. The text says what is unusual about it."""


@dataclass(frozen=True)
class RunLength:
    """The length of a run in the units that a scheduler may count.

    Attributes:
        steps: The optimizer's steps.
        rounding: By how many steps a script that rounds down counts fewer.
        batches: The batches of all workers, which are the steps of a script for one process.
        counts: What a script may count as the steps or the batches, from without each epoch's short one to with it.
    """

    epochs: int
    steps: int
    rounding: int
    batches: int
    counts: tuple[range, ...]

    def is_near(self, length: SchedulerLength) -> bool:
        """Whether `length` is about the run's number of steps or of batches."""
        if self.epochs == 1 and length.start + length.value <= _MOST_EPOCHS:
            # A script may call `fit` once for each epoch, and have about as many epochs as batches by chance.
            return not {self.steps, self.batches}.isdisjoint({length.remaining, length.value - length.taken})
        return length.fits(self.steps, self.rounding) or length.fits(self.batches, self.epochs)

    def has_steps_of(self, length: SchedulerLength) -> bool:
        """Whether `length` is the run's number of steps or of batches, give or take one."""
        is_counted = any(count.start - 1 <= length.remaining <= count.stop for count in self.counts)
        omits_warm_up = length.value - length.taken in (self.steps, self.batches)
        return self.is_near(length) and (is_counted or omits_warm_up)


def find_interval(scheduler: Any, run: RunLength) -> str | None:
    """Return "epoch" or "step" if the scheduler's class or length says so; None for an ordinary scheduler.

    Raises:
        UnclearInterval: If the scheduler neither fits the run's epochs nor surely counts steps.
    """
    if run.steps <= run.epochs:
        return "epoch"
    parts = list(_list_parts(scheduler))
    length = find_length(scheduler) or _find_transformers_length(scheduler)
    # A used scheduler may have been made for the rest of the training, or for each call of `fit`.
    lengths = [length, replace(length, taken=0)] if length else []
    if any(one.fits(run.epochs) and one.remaining != run.steps for one in lengths):
        return "epoch"
    if length and length.is_strict and length.remaining < run.steps:  # a step beyond its end would fail
        raise UnclearInterval(f"{length} (to step it after each update, {length.advise(run.steps)})")
    if any(map(run.has_steps_of, lengths)) or any(_ends_with_run(part, run) for part in parts):
        return "step"
    is_of_transformers = any("num_warmup_steps" in _read_keywords(part) for part in parts)
    if is_of_transformers or any(isinstance(part, lr_scheduler.OneCycleLR | lr_scheduler.CyclicLR) for part in parts):
        if length and length.remaining < run.steps / 2:
            raise UnclearInterval(str(length))
        return "step"
    if any(map(run.is_near, lengths)):
        raise UnclearInterval(str(length))
    # A schedule counts epochs if it is shorter than one epoch's steps, or by ratio nearer to the epochs than the steps.
    if length and length.start + length.value >= max(run.steps // run.epochs, math.sqrt(run.epochs * run.steps)):
        raise UnclearInterval(str(length))
    warm_up = max(_measure_warm_up(part, scheduler, run) for part in parts)
    if warm_up > max(run.epochs, _LONGEST_EPOCH_WARM_UP):
        raise UnclearInterval(f"the scheduler's warm-up takes {warm_up} steps")
    return None


def _measure_warm_up(part: Any, scheduler: Any, run: RunLength) -> int:
    """For how many of its own steps a `part` of the scheduler raises the rate at first; 0 if it never stops."""
    if isinstance(part, lr_scheduler.LinearLR):
        return int(part.total_iters) if part.end_factor > part.start_factor else 0
    if not isinstance(part, lr_scheduler.LambdaLR):
        return 0
    end = min(vars(scheduler).get("_milestones", ()), default=0)  # of a `SequentialLR`, whose lambda need not stop
    with suppress(Exception):  # a function for epochs need not be defined so far
        factors = map(part.lr_lambdas[0], range(1, max(run.batches, _LONGEST_WARM_UP)))  # 0 may count as 1
        for count, (factor, following) in enumerate(pairwise(factors), 1):
            if following <= factor or count == end:
                return count
    return 0


def starts_at_zero(scheduler: Any) -> bool:
    """Whether the scheduler has set all learning rates to 0, so that an epoch without its step would not train."""
    groups = scheduler.optimizer.param_groups
    return all(group.get("lr") == 0 for group in groups) and any(group.get("initial_lr", 1) for group in groups)


def describe_scheduler(scheduler: Any) -> list[Any]:
    """The scheduler's class and its whole length, by which a resumed run recognises it. Checkpoints store them."""
    length = find_length(scheduler) or _find_transformers_length(scheduler)
    return [type(scheduler).__name__, length and int(length.start + length.value)]


def _list_parts(scheduler: Any) -> Iterator[Any]:
    """The scheduler, or the schedulers within a chain."""
    if isinstance(scheduler, lr_scheduler.SequentialLR | lr_scheduler.ChainedScheduler):
        for part in vars(scheduler)["_schedulers"]:
            yield from _list_parts(part)
    else:
        yield scheduler


def _read_keywords(scheduler: Any) -> dict[str, Any]:
    """The arguments that are bound to the function of a `LambdaLR`, as transformers binds those of its schedules."""
    function = scheduler.lr_lambdas[0] if isinstance(scheduler, lr_scheduler.LambdaLR) else None
    return function.keywords if isinstance(function, partial) else {}


def _find_transformers_length(scheduler: Any) -> SchedulerLength | None:
    steps = _read_keywords(scheduler).get("num_training_steps")
    return SchedulerLength("LambdaLR", "num_training_steps", steps, taken=scheduler.last_epoch) if steps else None


def _ends_with_run(scheduler: Any, run: RunLength) -> bool:
    """Whether a scheduler that states no length reaches its lowest rate at the run's last step, and not sooner."""
    if isinstance(scheduler, lr_scheduler.CosineAnnealingWarmRestarts):
        return run.steps == scheduler.T_0
    if isinstance(scheduler, lr_scheduler.LambdaLR):
        factor = scheduler.lr_lambdas[0]
        with suppress(Exception):  # a function for epochs need not be defined so far
            for end in {run.steps, run.batches}:
                least = _FINAL_SHARE * factor(end // 2)
                if 0 <= factor(end) < least < min(factor(end - 1), factor(run.epochs)):
                    return True
    return False
