"""Finds Keras' counterpart of an optimizer of torch."""

from __future__ import annotations

import inspect
from typing import Any

import torch
from torch import nn

from nnlo.keras.backend import import_keras
from nnlo.logs import LOG
from nnlo.optim import OptimizerSpec
from nnlo.optim.wrappers import read_defaults

#: Keras' names for torch's settings. Each of its optimizers has only some of them.
_NAMES = {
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


def translate_optimizer(spec: OptimizerSpec, model: Any) -> Any:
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
        arguments = dict.fromkeys(_NAMES.get(setting, (setting,)), value)
    return {name: item for name, item in arguments.items() if item is not None}
