"""Checks a search space against the model and the options, before any trial runs.

Trials must not be ranked by a number that the searched values define anew in each trial. A Huber loss with a small
delta is small for any model, so the lowest `val_loss` would name the smallest delta and not the best model. A value
counts as going to a loss if the function that returns the loss is given that value.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any

import numpy as np

from nnlo.adapter import is_keras
from nnlo.errors import OptionsError
from nnlo.logs import warn_once
from nnlo.model import METRICS
from nnlo.model.label_weights import BALANCED
from nnlo.optimize.dimensions import is_python_name
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.reporting.progress import format_value
from nnlo.optimize.space import Condition, Dimension, Space
from nnlo.optimize.training.names import SearchedNames, list_combinations
from nnlo.optimize.training.options import SELECTOR_OPTIONS, TrialOptions
from nnlo.optimize.training.trial_checks import build_algo
from nnlo.optimize.trial import Parameters
from nnlo.options import flag_of, unwrap_optional
from nnlo.runtime.launcher import launched_rank
from nnlo.storage.provenance import spell_value
from nnlo.training.config.core import model_option_names
from nnlo.training.metric_monitor import canonical_metric_name

#: Where on the diagonal of the space a first model is built; the next is tried if that fails.
_POSITIONS = (0.0, 0.5, 1.0)
LOSSES = ("loss", "val_loss")
#: The metric that the weights of two classes cancel out of.
_UNWEIGHTED_METRIC = "auc"


class SpaceChecks:
    """Finds the names and values of a space that trials with these options would refuse or ignore."""

    def __init__(self, options: TrialOptions) -> None:
        self._options = options
        self._names = options.names
        self._space = options.names.space
        self._source = options.names.source

    def check_names(self) -> None:
        """Raises OptionsError for a name that nothing takes."""
        names = self._space.names
        hint = self._options.option_set.hint
        groups = sorted(name for name in model_option_names() if unwrap_optional(hint(name))[0] is dict)
        for name in names:
            if not is_python_name(name):
                raise OptionsError(f"{name!r} is not a valid parameter name: use letters, digits and _")
            option, dot, _ = name.partition(".")
            if dot and option not in groups:
                raise OptionsError(f"the search space has {name}: before a dot, write one of {', '.join(groups)}")
        left_over = filter(self._names.is_left_over, names)
        if unknown := [name for name in left_over if self._names.find_setting(name) != ("model_params", name)]:
            parameters = ", ".join(self._source.parameters) or "none"
            raise OptionsError(
                f"the search space has {', '.join(unknown)}, which is neither a parameter of model "
                f"'{self._source.name}' ({parameters}) nor an option of training or of torch's optimizers: "
                "rename or drop it, or give an optimizer, scheduler, loss or step function that takes it"
            )

    def check_values(self) -> None:
        """Raises OptionsError for an option or a value that no trial can have, whatever the others are."""
        grids = {one.name: one.grid(2) for one in self._space.dimensions if one.name not in self._source.parameters}
        for name, values in grids.items():
            for value in values:
                points = list_combinations({**grids, **self._space.conditions[name], name: [value]})
                self._check_option_is_used(name, [self._space.drop_unused(point) for point in points])

    def _check_option_is_used(self, name: str, points: Sequence[Parameters]) -> None:
        """Raises OptionsError unless one of these points gives a valid trial that reads the option `name`."""
        problems = []
        for parameters in points:
            options = self._options.build_unbound(parameters)
            try:
                self._options.resolve(options).algo()
            except OptionsError as error:
                problems.append(str(error))
            else:
                if self._is_read(name, parameters):
                    return
                problems.append("no trial would read it: drop it")
        if problems[0] == self._find_shared_problem():  # for which no searched value is to blame
            raise OptionsError(problems[0])
        raise OptionsError(f"the search space has {name} {format_value(points[0][name])}: {problems[0]}")

    def _find_shared_problem(self) -> str | None:
        """Why a training would refuse the fixed options beside the defaults of the searched ones; None if it runs."""
        try:
            build_algo(self._options.shared)
        except OptionsError as error:
            return str(error)
        return None

    def check_fixed_options(self) -> None:
        """Raises OptionsError for a fixed option that no trial reads; only warns if the defaults would read it."""
        axes = {name: self._space.by_name[name].grid(2) for name in SELECTOR_OPTIONS if name in self._space.names}
        if not axes:
            return
        points = [dict(zip(axes, values, strict=True)) for values in product(*axes.values())]
        for name in filter(self._space.conditions.get, axes):  # some trials have its default
            points += [{key: point[key] for key in point if key != name} for point in points]
        read = {name for point in points for name in self._options.build(point, binds=False)}
        for name in self._names.options:
            if name in read or name in self._space.names:
                continue
            message = f"{flag_of(name)} is read with none of the searched values of {', '.join(axes)}: drop it"
            if self._find_shared_problem():
                raise OptionsError(message)
            if name not in ("optimizer", "lr") and launched_rank() == 0:  # these two have a warning of their own
                warn_once(message)

    def infer_conditions(self, selectors: Sequence[str] = SELECTOR_OPTIONS) -> Space:
        """The space in which each dimension is used only with those values of the `selectors` that read it."""
        return Space(replace(one, when=self._infer_condition(one, selectors)) for one in self._space.dimensions)

    def _infer_condition(self, dimension: Dimension, selectors: Sequence[str]) -> Condition:
        """A dimension's condition, narrowed to the searched optimizers, modes, graphs and schedules that read it."""
        condition = dict(self._space.conditions[dimension.name])
        selectors = [*selectors, *sorted(self._names.find_takers(dimension.name))]
        axes = {
            name: self._space.by_name[name].grid(2)
            for name in selectors
            if name in self._space.names and name not in self._source.parameters and not self._space.conditions[name]
        }
        axes[dimension.name] = dimension.grid(2)
        points = (dict(zip(axes, values, strict=True)) for values in product(*axes.values()))
        reading = [point for point in points if self._is_read(dimension.name, point)]
        for name, values in axes.items():
            read = [value for value in values if any(point[name] == value for point in reading)]
            if name != dimension.name and len(read) < len(values):
                condition[name] = [value for value in read if value in condition.get(name, read)]
        return condition

    def _is_read(self, name: str, parameters: Parameters) -> bool:
        """Whether a function or the options of a trial have what the search space calls `name`."""
        if self._names.function_arguments(parameters).takers(name):
            return True
        options = self._options.build(parameters, binds=False)
        if setting := self._names.find_setting(name):
            return setting[1] in options.get(setting[0], {})
        return name in options


def list_probe_points(space: Space) -> list[Parameters]:
    """The points with which to build a model before the trials, in order to learn whether Keras has compiled it."""
    return [space.from_unit(np.full(len(space.names), position)) for position in _POSITIONS]


def check_objectives(objectives: FigureOfMerit, names: SearchedNames, compiled_losses: Collection[str]) -> None:
    """Raises OptionsError if an objective means something else in each trial.

    `compiled_losses` are the different losses that a Keras model is compiled with, for some points of the space.
    """
    for objective in objectives.all:
        if objective.is_of_model:
            continue
        if _is_weighted(objective.name, names, is_compiled=bool(compiled_losses)):
            metric = "one of compile()" if compiled_losses else "val_auc, with auc in --metrics"
            fix = f"give {objective.flag} a metric that they leave alone, such as {metric}"
            raise OptionsError(f"the searched class_weights weigh {objective.name} differently in each trial: {fix}")
        if objective.name not in LOSSES:
            continue
        if name := next(_find_names_of_loss(objective.name, names), None):
            refusal = _explain_refusal(objective, f"the searched {name} changes the loss")
            if objective.name == "val_loss":  # a step may use the value only to train, as for noise or a penalty
                refusal += f"; or compute val_loss in one validation_step that does not take {name}"
            raise OptionsError(refusal)
        if len(compiled_losses) > 1 and _uses_compiled_loss(objective.name, names):
            first, second, *_ = compiled_losses
            raise OptionsError(_explain_refusal(objective, f"the model is compiled with {first} or {second}"))


def _explain_refusal(objective: FigureOfMerit, cause: str) -> str:
    """The message for an `objective` that is a loss, and that differs between trials because of `cause`."""
    return (
        f"{cause}, so {objective.name} cannot compare the trials: name a metric such as val_acc or val_mse with "
        f"{objective.flag}, and measure it with --metrics"
    )


def describe_compiled_loss(loss: Any) -> str:
    """The loss of Keras' `compile()` with its settings, in a text that is equal for equal losses."""
    if isinstance(loss, Mapping | list | tuple):
        return ", ".join(map(describe_compiled_loss, loss.values() if isinstance(loss, Mapping) else loss))
    if is_keras(loss, "Loss"):
        name, settings = type(loss).__name__, loss.get_config()
    elif isinstance(loss, partial):
        name, settings = describe_compiled_loss(loss.func), loss.keywords
    else:
        return loss if isinstance(loss, str) else str(getattr(loss, "__name__", type(loss).__name__))
    # Keras numbers the names of its objects. The two forms of a model's output give the same loss.
    words = [f"{key}={spell_value(value)}" for key, value in settings.items() if key not in ("name", "from_logits")]
    return f"{name}({', '.join(words)})"


def _list_varied(names: SearchedNames) -> list[str]:
    """The names of the space that are no constants. A single value with a condition is missing in some trials."""
    space = names.space
    return [name for name in space.names if space.by_name[name].size != 1 or space.conditions[name]]


def _is_varied_option(option: str, names: SearchedNames) -> bool:
    return option in _list_varied(names) and names.find_setting(option) is None


def _find_step(loss_name: str, options: dict[str, Any], names: SearchedNames) -> str | None:
    """Which step returns the loss of this name in a trial with these options; None if there is no such step."""
    if loss_name == "val_loss" and (options.get("validation_step") or names.source.validation_step):
        return "validation_step"
    return "step" if options.get("step") or names.source.training_step else None


def _find_names_of_loss(loss_name: str, names: SearchedNames) -> Iterator[str]:
    """The searched names that choose the function which returns this loss, or that are its arguments."""
    functions = {_find_step(loss_name, options, names) or "loss" for options in names.list_function_choices()}
    if "loss" in functions:
        functions |= {"step", "ignore_label"}
    if loss_name == "val_loss":
        functions.add("validation_step")
    for name in _list_varied(names):
        if (name in functions and _is_varied_option(name, names)) or functions & names.find_takers(name):
            yield name


def _uses_compiled_loss(loss_name: str, names: SearchedNames) -> bool:
    """Whether some trial has neither a loss nor a step in the place of the loss of `compile()`."""
    if "loss" in names.source.defaults:
        return False
    choices = names.list_function_choices()
    return any(options.get("loss") is None and not _find_step(loss_name, options, names) for options in choices)


def _is_weighted(objective: str, names: SearchedNames, is_compiled: bool) -> bool:
    """Whether searched class weights enter a loss or metric. As in Keras, a compiled loss is validated without them."""
    if not _is_varied_option("class_weights", names) or names.find_takers("class_weights"):
        return False
    if objective == "val_loss" and is_compiled and _uses_compiled_loss(objective, names):
        return any(choice in (BALANCED, [BALANCED]) for choice in names.space.by_name["class_weights"].grid(2))
    metric = canonical_metric_name(objective).removeprefix("val_")
    return objective in LOSSES or (not is_compiled and metric in METRICS and metric != _UNWEIGHTED_METRIC)
