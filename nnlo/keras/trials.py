"""What a search needs of Keras: the same names and shared layers in each trial, and a best model that stands alone."""

from __future__ import annotations

import copy
import inspect
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from nnlo.adapter import WrappedOptimizer
from nnlo.keras.backend import import_keras
from nnlo.keras.optimizer import CompiledOptimizer, list_parts, write_settings
from nnlo.logs import LOG
from nnlo.optim import OptimizerSpec
from nnlo.optim.spec import MODEL_OPTIMIZER
from nnlo.optim.wrappers import read_defaults

#: Keras' names for torch's settings. Each of its optimizers has only some of them.
_SETTING_NAMES = {
    "lr": ("learning_rate",),
    "eps": ("epsilon",),
    "alpha": ("rho",),
    "beta2_decay": ("beta_2_decay",),
    "d": ("clip_threshold",),
    "weight_decay": ("weight_decay", "adam_weight_decay"),
}
#: Keras' names for the items of settings that are tuples.
_ITEM_NAMES = {
    "betas": ("beta_1", "beta_2"),
    "eps": ("epsilon_1", "epsilon_2"),
    "adamw_betas": ("adam_beta_1", "adam_beta_2"),
    "ns_coefficients": ("muon_a", "muon_b", "muon_c"),
}


def _name_counts() -> dict[str, int]:
    from keras.src.backend.common import global_state

    counts: dict[str, int] = global_state.get_global_attribute("object_name_uids", defaultdict(int), True)
    return counts


def count_names() -> dict[str, int]:
    """How often Keras has given each automatic name, such as dense. Metrics are left out: theirs need not be unique."""
    from keras.src.metrics.metric import Metric
    from keras.src.utils.naming import to_snake_case

    counts = dict(_name_counts())
    pending = [Metric]
    while pending:
        kind = pending.pop()
        counts.pop(to_snake_case(kind.__name__), None)
        pending += kind.__subclasses__()
    return counts


@contextmanager
def rewind_names(counts: Mapping[str, int]) -> Iterator[None]:
    """Within the body, Keras numbers its names from `counts` on. Later objects get names that are still unused."""
    before = dict(_name_counts())
    _name_counts().clear()
    _name_counts().update(counts)
    try:
        yield
    finally:
        after = _name_counts()
        after.update({name: max(count, after.get(name, 0)) for name, count in before.items()})


def save_layer(layer: Any) -> Callable[[], None]:
    """Returns a function that restores the weights of a layer or a model, and which parts of it are trainable."""
    flags = [(part, part.trainable) for part in (*layer._flatten_layers(), *layer.weights)]
    values = [(variable, variable.value.detach().to("cpu", copy=True)) for variable in layer.weights]

    def restore() -> None:
        for part, is_trainable in flags:
            if part.trainable != is_trainable:
                part.trainable = is_trainable
        for variable, value in values:
            variable.assign(value)

    return restore


def copy_model(model: Any) -> Any:
    """A copy of a model. Keras saves and loads it for that, and so has to be told the user's classes and functions."""
    keras = import_keras()
    parts = [*model._flatten_layers(), *model.metrics]
    parts += [value for part in parts for value in vars(part).values() if callable(value)]
    if model.compiled:
        parts += [model.optimizer, *keras.tree.flatten(model._compile_config.config)]
    named = [part if hasattr(part, "__name__") else type(part) for part in parts]
    own = {one.__name__: one for one in named if not str(one.__module__).startswith(("keras.", "builtins"))}
    with keras.saving.custom_object_scope(own), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Skipping variable loading for optimizer")  # which has taken no step
        return copy.deepcopy(model)


def compile_as_trained(model: Any, spec: OptimizerSpec | None, loss: Any) -> None:
    """Give a new model the optimizer that `spec` describes, and a `loss` of Keras unless that is None."""
    arguments = dict(model._compile_config.config) if model.compiled else {}
    present = getattr(model, "optimizer", None)
    optimizer = present
    if spec is not None and (spec.name == MODEL_OPTIMIZER or isinstance(spec.source, WrappedOptimizer)):
        optimizer = spec.source.optimizer if isinstance(spec.source, WrappedOptimizer) else present
        compiled = CompiledOptimizer(optimizer)
        compiled.switch_on(spec.settings)
        settings = {"epsilon" if name == "eps" else name: value for name, value in spec.settings.items()}
        for part in list_parts(compiled.optimizer):
            write_settings(part, {name: float(value) for name, value in settings.items()})
    elif spec is not None:
        optimizer = _translate_optimizer(spec, model) or present
    if loss is not None:
        arguments["loss"] = loss
    if optimizer is not present or loss is not None:
        model.compile(**arguments | {"optimizer": optimizer})


def _translate_optimizer(spec: OptimizerSpec, model: Any) -> Any:
    """Keras' optimizer with the name and settings that `spec` has for `model`; None, with a warning, if none exists."""
    classes = {name.lower(): one for name, one in vars(import_keras().optimizers).items() if inspect.isclass(one)}
    kind = spec.kind
    counterpart = classes.get(kind.torch_class.__name__.lower()) if kind else None
    if kind is None or counterpart is None:
        LOG.warning("Keras has no optimizer '%s', so best_model keeps the optimizer of its compile()", spec.name)
        return None
    weights = [nn.Parameter(torch.empty(tuple(variable.shape), device="cpu")) for variable in model.trainable_weights]
    settings = {**read_defaults(kind.create(model, weights, spec.settings)), **spec.settings}
    known = inspect.signature(counterpart).parameters
    arguments = {}
    for setting, given in settings.items():
        translated = {name: value for name, value in _translate_setting(setting, given).items() if name in known}
        if setting in spec.settings and given and not translated:
            LOG.warning("Keras' %s has no setting %s, so best_model lacks it", counterpart.__name__, setting)
        for name, value in translated.items():
            needs_float = type(value) is int and type(known[name].default) is not int
            arguments[name] = float(value) if needs_float else value
    return counterpart(**arguments)


def _translate_setting(setting: str, value: Any) -> dict[str, Any]:
    """The arguments of Keras' optimizers that stand for a setting. Where torch has None, Keras keeps its default."""
    if setting == "adjust_lr_fn":
        return {"rms_rate": 0.2 if value == "match_rms_adamw" else None}
    if isinstance(value, list | tuple):
        arguments = dict(zip(_ITEM_NAMES.get(setting, ()), value, strict=False))
    else:
        arguments = dict.fromkeys(_SETTING_NAMES.get(setting, (setting,)), value)
    return {name: item for name, item in arguments.items() if item is not None}
