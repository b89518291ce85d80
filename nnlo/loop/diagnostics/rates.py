"""Detects a learning-rate schedule that restarts after a resume, because no checkpoint holds its step count.

A jump of the rate proves nothing, since a step decay jumps too. The sign of a restart is that the first change after
the resume leads back to a rate with which the training began. After a jump down, the rate also has to rise again as in
a warm-up, since a decay may end where the warm-up began.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from numbers import Real
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from nnlo.optim.wrappers import drives_any
from nnlo.storage.checkpoint.serialize import Tree
from nnlo.torch_compat import read_scheduled_rates

#: A loop that sets the rate after its step has the saved rate for one more step, and so restarts with the second rate.
_FIRST_RATES = 2
#: Two rates are alike if they differ by at most this share of the jump.
_TOLERANCE = 0.1

#: The rates before and after a jump.
Jump = tuple[float, float]


@dataclass
class _Course:
    """The learning-rate history of one parameter group, as far as checkpoints keep it.

    Attributes:
        rate: The rate of the last step.
        is_rising: Whether the last change was upwards.
        first_rates: The first distinct rates of the training.
        first_steps: The number of steps that had each of these rates.
        changes: How often the rate has changed.
        cycle_ends: For each of the first rates, the last rate from which the schedule has gone back to it by itself.
    """

    rate: float = math.nan
    is_rising: bool = False
    first_rates: list[float] = field(default_factory=list)
    first_steps: list[int] = field(default_factory=list)
    changes: int = 0
    cycle_ends: list[float] = field(default_factory=lambda: [math.nan] * _FIRST_RATES)

    def add(self, rate: float) -> None:
        if rate != self.rate:
            self.is_rising = rate > self.rate
            self.rate = rate
            self.changes += 1
            if self.changes <= _FIRST_RATES:
                self.first_rates.append(rate)
                self.first_steps.append(0)
        if self.changes <= _FIRST_RATES:
            self.first_steps[-1] += 1

    def find_return(self, rate: float) -> int | None:
        """Return the index of the initial learning rate to which a change to `rate` jumps back; None if none."""
        if rate == self.rate or (self.is_rising and rate > self.rate):
            return None
        most = _TOLERANCE * abs(rate - self.rate)
        return next((index for index, first in enumerate(self.first_rates) if abs(rate - first) <= most), None)

    def ends_cycle(self, rate: float, index: int) -> bool:
        """Return whether the schedule has made this jump back to initial rate `index` before, as a cyclic one does."""
        return abs(self.rate - self.cycle_ends[index]) <= _TOLERANCE * abs(rate - self.rate)


class _GroupWatch:
    """Watches one parameter group's learning rate for a restart; `saved_rate` is its rate after a resume.

    Attributes:
        suspect: A downward jump that counts as a restart if the rate then rises again.
        steps_to_rise: The steps that a restarted warm-up has left at this low rate; negative if it is overdue.
    """

    def __init__(self, course: _Course, saved_rate: float | None = None) -> None:
        self.course = course
        self.saved_rate = saved_rate
        self.suspect: Jump | None = None
        self.steps_to_rise = 0
        self._patience = 0

    def note_step(self, rate: float) -> Jump | None:
        """Record the learning rate of a step. Return the rates before and after the jump if the schedule restarted."""
        course = self.course
        restart = self._settle_suspect(rate)
        is_first_change = self.saved_rate not in (None, rate)
        if is_first_change:
            self.saved_rate = None
        if (index := course.find_return(rate)) is not None:
            if not is_first_change or course.ends_cycle(rate, index):
                course.cycle_ends[index] = course.rate
            elif rate > course.rate:
                restart = (course.rate, rate)
            else:
                self.suspect = (course.rate, rate)
                self.steps_to_rise = course.first_steps[index] - 1
                self._patience = course.first_steps[index]  # fewer workers may take more steps in an epoch
        course.add(rate)
        return restart

    def _settle_suspect(self, rate: float) -> Jump | None:
        suspect = self.suspect
        if suspect is None:
            return None
        self.steps_to_rise -= 1
        if rate != suspect[1] or self.steps_to_rise < -self._patience:
            self.suspect = None
        return suspect if rate > suspect[1] else None


class RateWatch:
    """Watches the learning rates of the script's optimizers for a schedule that starts over after a resume."""

    def __init__(self) -> None:
        self._groups: dict[tuple[int, int], _GroupWatch] = {}  # by the numbers of the optimizer and of the group
        self._last_epoch = 0  # in which a schedule that goes by epochs may show its restart

    def note_step(self, number: int, optimizer: Optimizer, epoch: int, prepared: Sequence[Any]) -> list[Jump]:
        """Record the learning rates of a step, and return the (before, after) rates of schedules that restarted.

        Args:
            number: The optimizer's index among the prepared optimizers.
            optimizer: The optimizer that has stepped.
            epoch: The current epoch.
            prepared: Objects that checkpoints hold, among which may be a scheduler.
        """
        restarts = []
        for index, rate in _read_rates(optimizer):
            watch = self._groups.get((number, index))
            if watch is None:
                watch = self._groups[number, index] = _GroupWatch(_Course())
            is_first_change = watch.saved_rate not in (None, rate)
            if is_first_change and (epoch > self._last_epoch or _is_scheduled(optimizer, index, prepared)):
                watch.saved_rate = None
            if restart := watch.note_step(rate):
                restarts.append(restart)
        return restarts

    def list_suspects(self) -> list[Jump]:
        """Return the downward jumps of a learning rate that may be a restarted warm-up, but are not yet confirmed."""
        return [watch.suspect for watch in self._groups.values() if watch.suspect and watch.steps_to_rise >= 0]

    def state_dict(self) -> Tree:
        return [[*key, asdict(watch.course)] for key, watch in self._groups.items()]

    def load_state_dict(self, state: Tree, optimizers: Sequence[Optimizer], epoch: int) -> None:
        """Restore the learning-rate histories from a checkpoint of `epoch`. Call this after loading `optimizers`."""
        rates = {(number, index): rate for number, one in enumerate(optimizers) for index, rate in _read_rates(one)}
        self._last_epoch = epoch + 1
        self._groups = {
            (number, index): _GroupWatch(_Course(**copy.deepcopy(course)), rates.get((number, index)))
            for number, index, course in state
        }


def _read_rates(optimizer: Optimizer) -> Iterator[tuple[int, float]]:
    """Yield the index and learning rate of each group, except GPU tensors, whose reading would need a device sync."""
    for index, group in enumerate(optimizer.param_groups):
        rate = group.get("lr")
        if isinstance(rate, Real) or (isinstance(rate, Tensor) and rate.is_cpu and rate.numel() == 1):
            yield index, float(rate)


def _is_scheduled(optimizer: Optimizer, index: int, prepared: Sequence[Any]) -> bool:
    """Return whether the current learning rate of group `index` may come from a prepared scheduler."""
    schedules = [read_scheduled_rates(part) for part in prepared if drives_any(part, [optimizer])]
    return any(rates is None or optimizer.param_groups[index]["lr"] in rates for rates in schedules)
