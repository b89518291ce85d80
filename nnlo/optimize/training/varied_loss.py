"""Refuses to rank trials by a number that the searched values define anew in each trial.

A Huber loss with a small delta is small for any model, so the lowest `val_loss` would name the smallest delta and not
the best model. A value counts as going to a loss if the function that returns the loss is given that value.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import partial
from typing import Any

from nnlo.adapter import is_keras
from nnlo.errors import OptionsError
from nnlo.model import METRICS
from nnlo.model.label_weights import BALANCED
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.training.names import SearchedNames
from nnlo.storage.provenance import spell_value
from nnlo.training.metric_monitor import canonical_metric_name

LOSSES = ("loss", "val_loss")
#: The metric that the weights of two classes cancel out of.
_UNWEIGHTED_METRIC = "auc"


def check_objectives(objectives: FigureOfMerit, names: SearchedNames, compiled_losses: Collection[str]) -> None:
    """Raises OptionsError if an objective means something else in each trial.

    Args:
        objectives: What the trials are ranked and pruned by.
        names: The searched names.
        compiled_losses: The different losses that a Keras model is compiled with, for some points of the space.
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
            raise OptionsError(_explain_refusal(objective, f"the searched {name} changes the loss"))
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
