"""Reads the arguments that scripts for NNLO give to `Algo`."""

from __future__ import annotations

from typing import Any

from nnlo.logs import LOG
from nnlo.options import parse_params
from nnlo.runtime.launcher import launched_rank

_GEM_SETTINGS = {"learning_rate": "gem_lr", "momentum": "gem_momentum", "kappa": "gem_kappa"}
#: NNLO's defaults, which its scripts pass on with any optimizer.
_ELASTIC_DEFAULTS = {"elastic_lr": 1.0, "elastic_momentum": 0}


def read_legacy_arguments(optimizer: Any, mode: str, options: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """The optimizer and the further keywords of `Algo`, with NNLO's forms replaced by ours. Raises OptionsError."""
    options = dict(options)
    if isinstance(options.get("worker_optimizer_params"), str):
        options["worker_optimizer_params"] = parse_params(options["worker_optimizer_params"])
    if mode == "gem" and optimizer == "gem":
        optimizer = None
        for old, new in _GEM_SETTINGS.items():
            if old in options and new not in options:
                options[new] = options.pop(old)
    if mode in ("downpour", "gem"):
        name = options.pop("worker_optimizer", "sgd")
        if options.pop("worker_optimizer_params", None) or name != "sgd":
            message = f"worker_optimizer {name} is not used: in mode {mode}, workers take no steps of an optimizer"
            if mode == "gem" and name != "sgd" and not options.get("gem_adaptive"):
                message += "; for steps like Adam's, give gem_adaptive=True (--gem-adaptive) and a far lower rate"
            _warn(message)
    if mode == "easgd" and options.get("worker_optimizer", "sgd") != "sgd":
        for name, default in _ELASTIC_DEFAULTS.items():
            if options.get(name) == default and options.pop(name):
                _warn(f"{name} is for worker_optimizer sgd, and is not used: give worker_optimizer_params")
    return optimizer, options


def _warn(message: str) -> None:
    if launched_rank() == 0:
        LOG.warning("%s", message)
