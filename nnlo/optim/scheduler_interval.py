"""Tells from a learning rate scheduler's class and length whether it counts epochs or steps.

A length that equals the run's epochs means epochs, whatever the class. Otherwise a scheduler counts steps if it is a
`OneCycleLR`, a `CyclicLR` or a warm-up of transformers, if it has such a part, or if it ends with the run's last step.
All other schedulers count epochs, except those that make little sense that way: for these, the user has to say.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from torch.optim import lr_scheduler

from nnlo.optim.scheduler_length import SchedulerLength, find_length

#: A longer warm-up that outlasts the run is unlikely to count epochs.
_LONGEST_EPOCH_WARM_UP = 40
#: A `LambdaLR` has ended if its factor has fallen to this share of the factor in the middle of the run.
_FINAL_SHARE = 1e-9


class UnclearInterval(Exception):
    """A scheduler may count epochs or steps. The text says what is unusual about it."""


@dataclass(frozen=True)
class RunLength:
    """The length of a run in the units that a scheduler may count.

    Attributes:
        epochs: The epochs.
        steps: The optimizer's steps.
        rounding: By how many steps a script that rounds down counts fewer.
        batches: The batches of all workers, which are the steps of a script for one process.
    """

    epochs: int
    steps: int
    rounding: int
    batches: int

    def has_steps_of(self, length: SchedulerLength) -> bool:
        """Whether `length` is that of the run's steps or batches."""
        return length.fits(self.steps, self.rounding) or length.fits(self.batches, self.epochs)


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
    if any(map(_is_made_for_steps, parts)):
        if length and length.remaining < run.steps / 2:
            raise UnclearInterval(str(length))
        return "step"
    # A schedule counts epochs if it is shorter than one epoch's steps, or by ratio nearer to the epochs than the steps.
    if length and length.start + length.value >= max(run.steps // run.epochs, math.sqrt(run.epochs * run.steps)):
        raise UnclearInterval(str(length))
    warm_up = max(map(_count_warm_up, parts))
    if warm_up > max(run.epochs, _LONGEST_EPOCH_WARM_UP):
        raise UnclearInterval(f"the scheduler's warm-up takes {warm_up} steps")
    return None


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


def _is_made_for_steps(scheduler: Any) -> bool:
    is_of_transformers = "num_warmup_steps" in _read_keywords(scheduler)
    return is_of_transformers or isinstance(scheduler, lr_scheduler.OneCycleLR | lr_scheduler.CyclicLR)


def _count_warm_up(scheduler: Any) -> int:
    is_rising = isinstance(scheduler, lr_scheduler.LinearLR) and scheduler.end_factor > scheduler.start_factor
    return scheduler.total_iters if is_rising else 0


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
