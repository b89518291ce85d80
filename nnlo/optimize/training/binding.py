"""Gives searched values to the user's functions that have arguments of their names."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from torch import nn

from nnlo.adapter import is_keras
from nnlo.model.losses import torch_losses
from nnlo.model.spec import ModelSpec
from nnlo.model.user_code import load_object
from nnlo.optim.spec import MODEL_OPTIMIZER
from nnlo.optimize.space_file import ALIASES

#: The options that may be functions, with the number of arguments that nnlo passes itself.
FUNCTION_OPTIONS = {
    "optimizer": 1,
    "worker_optimizer": 1,
    "scheduler": 1,
    "schedule": 1,
    "loss": 2,
    "step": 2,
    "validation_step": 2,
}
#: The functions of a model file that stand for such options.
_HOOKS = {
    "optimizer": "get_optimizer",
    "scheduler": "get_scheduler",
    "step": "training_step",
    "validation_step": "validation_step",
}
_OPTIMIZERS = frozenset({"optimizer", "worker_optimizer"})
#: Options that a function may want to know, and cannot put into effect.
KEPT_OPTIONS = ("epochs", "rounds", "batch", "seed")

_loaded_losses: WeakKeyDictionary[ModelSpec, dict[str, Any]] = WeakKeyDictionary()


class FunctionArguments:
    """The searched `values` that the functions of one trial take. Raises OptionsError if its loss cannot be loaded.

    `unknown` has the searched names that mean nothing to the model or to nnlo. Unless a function has an argument of
    such a name, the functions with **kwargs get it.
    """

    def __init__(
        self, source: ModelSpec, options: Mapping[str, Any], values: Mapping[str, Any], unknown: Collection[str] = ()
    ) -> None:
        self._values = values
        self._functions = _list_functions(source, options)
        self._hooks = {role for role in self._functions if options.get(role) is None}
        self._hooks |= {role for role in _OPTIMIZERS & self._functions.keys() if isinstance(options.get(role), str)}
        searched = {ALIASES.get(name, name): name for name in values if name not in FUNCTION_OPTIONS}
        self._keywords: dict[str, dict[str, str]] = {}  # by function and searched name
        open_ended = []
        for role, function in self._functions.items():
            self._keywords[role] = {}
            for parameter in _list_parameters(role, function):
                if parameter.kind is parameter.VAR_KEYWORD:
                    open_ended.append(role)
                elif parameter.name in source.parameters and _is_of_library(function):
                    continue  # such as the reduction of a squeeze-and-excitation block, which is not the loss's
                elif name := searched.get(ALIASES.get(parameter.name, parameter.name)):
                    self._keywords[role][name] = parameter.name
        left = {name: name for name in unknown if name in values and not self.takers(name)}
        for role in open_ended:
            self._keywords[role] |= left

    def takers(self, name: str) -> set[str]:
        """The functions that get a searched name, by their keys in FUNCTION_OPTIONS."""
        return {role for role, keywords in self._keywords.items() if name in keywords}

    def withholds(self, name: str) -> bool:
        """Whether only functions get a name. Options such as epochs apply too, and lr unless the optimizer takes it."""
        if name == "lr":
            return bool(self.takers(name) & _OPTIMIZERS)
        return bool(self.takers(name)) and name not in KEPT_OPTIONS

    def bind_options(self) -> dict[str, Any]:
        """The options whose functions take searched values, with the values filled in."""
        roles = [role for role, keywords in self._keywords.items() if keywords and role not in self._hooks]
        return {role: self._bind(role, self._functions[role]) for role in roles}

    def bind_source(self, source: ModelSpec) -> ModelSpec:
        """A copy of `source` whose functions have their searched values filled in."""
        bound = copy.copy(source)
        for role, hook in _HOOKS.items():
            if role in self._hooks and self._keywords[role]:
                setattr(bound, hook, self._bind(role, getattr(source, hook)))
        return bound

    def _bind(self, role: str, function: Any) -> Any:
        keywords = {keyword: self._values[name] for name, keyword in self._keywords[role].items()}
        if role == "loss" and inspect.isclass(_unwrap(function)):
            return function(**keywords)
        if is_keras(function, "Loss"):
            return function.from_config(function.get_config() | keywords)
        if isinstance(function, nn.Module):
            loss = copy.deepcopy(function)
            for keyword, value in keywords.items():
                setattr(loss, keyword, value)
            return loss
        bound = partial(function, **keywords)
        vars(bound).update({key: getattr(function, key) for key in ("__name__", "__module__") if key in dir(function)})
        return bound


def _list_functions(source: ModelSpec, options: Mapping[str, Any]) -> dict[str, Any]:
    """The functions that a trial calls. The class of an optimizer gets its values as settings instead."""
    functions = {role: getattr(source, hook) for role, hook in _HOOKS.items()}
    is_replaced = any(options.get(role, MODEL_OPTIMIZER) != MODEL_OPTIMIZER for role in _OPTIMIZERS)
    if is_replaced:
        del functions["optimizer"]
    for role in FUNCTION_OPTIONS:
        given = options.get(role)
        if role == "loss" and isinstance(given, str) and ":" in given:
            losses = _loaded_losses.setdefault(source, {})  # so that its file is run once for the search
            if given not in losses:
                losses[given] = load_object(given, f"loss '{given}'", "callable", callable)
            given = losses[given]
        if callable(given) and not (role in _OPTIMIZERS and inspect.isclass(_unwrap(given))):
            functions[role] = given
    return {role: function for role, function in functions.items() if function is not None}


def _unwrap(function: Any) -> Any:
    return function.func if isinstance(function, partial) else function


def _is_of_library(function: Any) -> bool:
    return str(getattr(_unwrap(function), "__module__", "")).partition(".")[0] in ("torch", "keras")


def _list_parameters(role: str, function: Any) -> list[inspect.Parameter]:
    """The parameters that can be given by keyword. Of a loss object of torch or Keras, those of its class."""
    if is_keras(function, "Loss"):
        return [one for one in _list_parameters(role, type(function)) if one.name in function.get_config()]
    if type(function) in torch_losses().values():
        return [one for one in _list_parameters(role, type(function)) if hasattr(function, one.name)]
    if isinstance(function, nn.Module):  # its constructor may have derived anything from its arguments
        return []
    try:
        parameters = list(inspect.signature(function).parameters.values())
    except (TypeError, ValueError):
        return []
    passed = 0 if role == "loss" and inspect.isclass(_unwrap(function)) else FUNCTION_OPTIONS[role]
    return [one for one in parameters[passed:] if one.kind not in (one.POSITIONAL_ONLY, one.VAR_POSITIONAL)]
