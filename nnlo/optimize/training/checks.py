"""Observes trials, to warn of searched settings that are overwritten, and of losses that cannot be compared."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from numbers import Real
from typing import Any

from torch import nn

from nnlo.adapter import adapter_of, keras_adapter
from nnlo.logs import LOG
from nnlo.model.inspect.settings import is_plain
from nnlo.model.losses import torch_losses
from nnlo.optimize.objective import FigureOfMerit
from nnlo.torch_compat import mark_stepped
from nnlo.training.callbacks import Callback, Logs

#: The searched names that schedulers and callbacks may overwrite, with their keys in an optimizer's groups.
_SETTINGS = {"lr": "lr", "learning_rate": "lr", "momentum": "momentum", "betas": "betas", "beta_1": "betas"}
#: The most changes of a setting that are compared.
_MOST_CHANGES = 1000
#: The successive values of a setting, each for all groups.
_Course = list[set[str]]


class TrialChecks:
    """Compares the trials that one process leads, and warns once of each finding."""

    def __init__(self, objective: FigureOfMerit) -> None:
        self.loss_objective = next((one for one in objective.all if one.name in ("loss", "val_loss")), None)
        self._reported: set[str] = set()
        self._loss: set[str] | None = None
        self._courses: dict[str, tuple[float, _Course, bool]] = {}

    def report_different_losses(self, cause: str, warns: bool = True) -> None:
        """Say that the loss depends on `cause`, if it ranks the trials. `warns` is False where another rank says so."""
        if warns and self.loss_objective and "loss" not in self._reported:
            LOG.warning(
                "trials are ranked by %s, but compute it differently, because of %s: name a metric that is the same "
                "for all with %s",
                self.loss_objective.name,
                cause,
                self.loss_objective.flag,
            )
        self._reported.add("loss")

    def compare_loss(self, loss: set[str]) -> None:
        """Take note of the result of `describe_model_loss` for one of the search's models."""
        if self._loss not in (None, loss):
            self.report_different_losses("the losses or regularisers in their models")
        self._loss = loss

    def report_overwritten(self, name: str) -> None:
        """Say that a searched setting has no effect."""
        if name not in self._reported:
            LOG.warning(
                "%s is searched, but a scheduler or a callback overwrites it with the same values in every trial: drop "
                "it, or search an argument of the scheduler's function, as in lambda optimizer, max_lr: ...",
                "the first of betas" if name == "betas" else name,
            )
        self._reported.add(name)

    def compare_course(self, name: str, searched: float, course: _Course, is_whole: bool) -> None:
        """Take note of the values that a searched setting has had in a training, or in its first epochs."""
        earlier, earlier_course, was_whole = self._courses.get(name, (searched, [], False))
        length = min(len(course), len(earlier_course))
        is_telling = length > 1 or (length == 1 and is_whole and was_whole)  # warm-ups may begin with the same rate
        if _round(earlier) != _round(searched) and is_telling and course[:length] == earlier_course[:length]:
            self.report_overwritten(name)
        self._courses[name] = searched, course, is_whole


class CheckingCallback(Callback):
    """Shows a training to the `checks` of its search.

    Args:
        checks: The checks.
        values: The trial's values of the hyperparameters that vary.
        scheduled: The names among them that the scheduler's function takes.
    """

    may_stop = False

    def __init__(self, checks: TrialChecks, values: Mapping[str, Any], scheduled: Sequence[str]) -> None:
        self._checks = checks
        self._scheduled = scheduled
        searched = {name: _first(value) for name, value in values.items() if name in _SETTINGS}
        self._searched = {name: float(value) for name, value in searched.items() if isinstance(value, Real)}
        self._courses: dict[str, _Course] = {name: [] for name in self._searched}
        self._groups: Sequence[Mapping[str, Any]] | None = None

    def on_train_begin(self, logs: Logs) -> None:
        self._checks.compare_loss(describe_model_loss(self.manager.model))

    def on_train_batch_end(self, batch: int, logs: Logs) -> None:
        groups = self.manager.controller.control.groups  # which have only the settings that were changed
        if groups is self._groups or batch == 0:  # a scheduler's first values may not count as a change
            return
        self._groups = groups
        for name, course in self._courses.items():
            values = {_round(group.get(_SETTINGS[name], group.get(name, self._searched[name]))) for group in groups}
            values = values or {_round(self._searched[name])}
            if len(course) < _MOST_CHANGES and course[-1:] != [values]:
                course.append(values)

    def on_train_end(self, logs: Logs) -> None:
        manager = self.manager
        if manager.restored:
            return
        for name, course in self._courses.items():
            if name not in self._scheduled and self._is_ignored_by_scheduler(_SETTINGS[name]):
                self._checks.report_overwritten(name)
            self._checks.compare_course(name, self._searched[name], course, is_whole=not manager.stop_at_once)

    def _is_ignored_by_scheduler(self, key: str) -> bool:
        """Whether the scheduler gives the same values to two optimizers that differ in this setting."""
        if self.manager.job.scheduler is None:
            return False
        steps = 0
        with suppress(Exception):  # the schedule may end, or need a metric for its step
            schedulers = [self._make_scheduler(key, value) for value in (0.25, 0.5)]
            while steps < _MOST_CHANGES:
                first, second = ([group[key] for group in one.optimizer.param_groups] for one in schedulers)
                if first != second:
                    return False
                steps += 1
                for scheduler in schedulers:
                    scheduler.step()
        return steps > 1

    def _make_scheduler(self, key: str, value: float) -> Any:
        trained = self.manager.optimizer
        optimizer = copy.copy(trained)
        setting = {key: (value, trained.defaults[key][1]) if key == "betas" else value}
        optimizer.defaults = trained.defaults | setting
        optimizer.param_groups = [{**optimizer.defaults, "params": group["params"]} for group in trained.param_groups]
        mark_stepped(optimizer)
        return self.manager.job.scheduler(optimizer)


def _first(setting: Any) -> Any:
    return setting[0] if isinstance(setting, list | tuple) and setting else setting


def _round(setting: Any) -> str:
    """Keras keeps its rate in single precision."""
    return f"{_first(setting):.5g}"


def describe_model_loss(module: nn.Module) -> set[str]:
    """What a model shows of its own loss: Keras' `compile()` and regularisers, or torch's losses among its layers."""
    adapter = adapter_of(module)
    if adapter.is_keras:
        return set(map(_describe_term, keras_adapter().describe_loss(adapter.model)))
    kinds = tuple(torch_losses().values())
    return {_describe_term(part) for part in module.modules() if isinstance(part, kinds)}


def _describe_term(term: Any) -> str:
    if is_plain(term):
        return str(term)
    settings = dict(getattr(term, "__dict__", {}))
    if isinstance(term, partial):
        settings = term.keywords
    elif inspect.isfunction(term):
        settings = dict(inspect.getclosurevars(term).nonlocals)
    plain = {key: value for key, value in settings.items() if is_plain(value) and key not in ("name", "training")}
    return f"{getattr(term, '__name__', type(term).__name__)}{plain}"
