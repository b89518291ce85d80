"""The rules of `--scale auto` for modes whose workers take steps of their own: `local`, `easgd` and `gem`.

If the user has chosen neither optimizer nor rate, the workers step with the model's optimizer. For n workers:

    local   the rate grows with n^(2/3), and Nesterov's outer momentum is 1 - n^(-1/3): together, n times the step.
            The two momenta compound, so the optimizer's own is at most 0.5.
    easgd   the rate grows with n^0.8, and an exchange closes 0.35 of a worker's distance to the centre.
    gem     matches Adam instead of SGD, if the model has Adam or RMSprop; the rate grows with n^0.8.

One batch is behind each step, so the rate has a limit, whatever n, which is lower for wide models. Otherwise, and for
SGD without momentum, the rate grows with sqrt n (Yu et al. 2019, arXiv 1807.06629; Wang and Joshi 2018, arXiv
1808.07576).

The constants were chosen on MNIST, with an MLP, and on the digits; benchmarks/studies/many_workers.py checks them.
"""

from __future__ import annotations

import math
from typing import Any

import torch

from nnlo.algos.base import SyncEveryOptions
from nnlo.algos.easgd import EasgdOptions
from nnlo.algos.gem import GemOptions
from nnlo.algos.local import LocalOptions
from nnlo.algos.scaling import ROOT, Adaptation, Situation, scale_by_root
from nnlo.algos.worker_optimizer import SGD_RATE, WorkerOptimizerOptions
from nnlo.optim import OPTIMIZERS, OptimizerSpec

#: The most that the rate of a worker's SGD grows: on MNIST, 8 times the default rate makes it unstable.
_MOST_SGD_GROWTH = 4.0
#: The most by which the rate of a model's SGD is raised towards `SGD_RATE`.
_MOST_SGD_LIFT = 10.0
_MOST_ADAPTIVE_GROWTH = 30.0
#: The limit of Adam's rate times the 1 / (1 - momentum) by which an outer momentum lengthens its steps.
_MOST_COMPOUND_RATE = 0.04
#: The rate of a short run grows until it gets as far as so many steps at the model's rate, or at 0.001 if that is less.
_LEAST_TRAVEL = 1000
_USUAL_RATE = 1e-3
_MOST_INNER_MOMENTUM = 0.5
_MOST_OUTER_MOMENTUM = 0.7
#: Adam's second beta: a worker takes few steps, so it has to forget sooner.
_SQUARES_DECAY = 0.99
_ASYNCHRONOUS_EXPONENT = 0.8
_ELASTIC_ALPHA = 0.35
#: The optimizers whose rate is about the size of a weight's step.
_LIKE_ADAM = ("adam", "adamw", "adamax", "nadam", "radam", "rmsprop", "muon")


def scale_local(options: LocalOptions, situation: Situation) -> Adaptation:
    """The model's optimizer, and an outer momentum unless the user has set one."""
    spec = situation.optimizer
    if spec is None or _configures_sgd(options) or not _are_unset(options, situation, "outer_lr"):
        return _scale_chosen(options, situation)
    workers = situation.busy_workers
    momentum = round(min(1 - workers ** (-1 / 3), _MOST_OUTER_MOMENTUM), 2)
    growth = workers ** (2 / 3)
    outer: dict[str, Any] = {}
    if not _are_unset(options, situation, "outer_momentum"):
        growth *= min(1.0, (1 - options.outer_momentum) / (1 - momentum))
        momentum = options.outer_momentum
    elif momentum:
        outer["outer_momentum"] = momentum
        if _are_unset(options, situation, "nesterov_outer"):
            outer["nesterov_outer"] = True
    settings = _worker_settings(spec, _MOST_INNER_MOMENTUM) | options.worker_optimizer_params
    rate = _limit_growth(growth, spec, settings, options, situation, momentum)
    return Adaptation(rate, {"worker_optimizer": spec.name, "worker_optimizer_params": settings, **outer})


def scale_elastic(options: EasgdOptions, situation: Situation) -> Adaptation:
    """The model's optimizer, and a force that keeps the workers together at its higher rate."""
    if options.elastic_momentum:  # the default rate is already as large as a worker can bear
        return Adaptation()
    spec = situation.optimizer
    if spec is None or _configures_sgd(options) or not _are_unset(options, situation, "elastic_lr", "elastic_momentum"):
        return _scale_chosen(options, situation)
    settings = _worker_settings(spec, 1.0) | options.worker_optimizer_params
    rate = _limit_growth(situation.busy_workers**_ASYNCHRONOUS_EXPONENT, spec, settings, options, situation)
    chosen: dict[str, Any] = {"worker_optimizer": spec.name, "worker_optimizer_params": settings}
    if _is_force_unset(options, situation) and _pulls_alone(options, situation) and not _is_plain_sgd(spec):
        chosen["elastic_force"] = _choose_force(options, situation)
    return Adaptation(rate, chosen)


def refit_elastic(options: EasgdOptions, situation: Situation, chosen: dict[str, Any]) -> dict[str, Any]:
    """The options that were `chosen` for an earlier run, with the force for this run's workers.

    The force is divided by the number of workers, so the earlier force would make fewer workers overshoot.
    """
    if "elastic_force" not in chosen:
        return chosen
    if not _is_force_unset(options, situation):
        return {name: value for name, value in chosen.items() if name != "elastic_force"}
    return chosen | {"elastic_force": _choose_force(options, situation)}


def _choose_force(options: EasgdOptions, situation: Situation) -> float:
    if not _pulls_alone(options, situation):
        return EasgdOptions().elastic_force
    return round(_ELASTIC_ALPHA * situation.workers, 2)


def _pulls_alone(options: EasgdOptions, situation: Situation) -> bool:
    """If several workers pull at the same centre weights, their forces add up, and stronger ones would overshoot."""
    return not (options.synchronous or options.codec or situation.has_aggregators)


def _is_force_unset(options: EasgdOptions, situation: Situation) -> bool:
    return _are_unset(options, situation, "elastic_force", "elastic_alpha")


def scale_gem(options: GemOptions, situation: Situation) -> Adaptation:
    """GEM's momentum sums gradients and Adam's averages them, so the same steps take 1 - momentum times the rate."""
    spec = situation.optimizer
    are_unset = _are_unset(options, situation, "gem_lr", "gem_momentum", "gem_kappa", "gem_clip", "gem_variant")
    may_adapt = options.gem_adaptive or _are_unset(options, situation, "gem_adaptive")
    if spec is None or spec.name not in _LIKE_ADAM or not (are_unset and may_adapt):
        return scale_by_root(options, situation)
    growth = (situation.busy_workers / options.sync_every**0.5) ** _ASYNCHRONOUS_EXPONENT
    rate = _limit_growth(growth, spec, {"lr": spec.rate}, options, situation)
    return Adaptation(rate, imitate_in_gem(options, spec))


def imitate_in_gem(options: GemOptions, spec: OptimizerSpec) -> dict[str, Any]:
    """The options with which GEM's steps come nearest to those of an optimizer."""
    if spec.name in _LIKE_ADAM:
        return {"gem_adaptive": True, "gem_lr": _round(spec.rate * (1 - options.gem_momentum))}
    if momentum := spec.settings.get("momentum"):
        return {"gem_lr": spec.rate, "gem_momentum": momentum}
    return {"gem_lr": _round(spec.rate * (1 - options.gem_momentum))}


def _scale_chosen(options: SyncEveryOptions, situation: Situation) -> Adaptation:
    """Between two exchanges a worker has to bear the rate alone, so it grows the less, the rarer they are."""
    growth = ROOT.growth(situation.workers / options.sync_every, options, situation)
    return Adaptation(min(growth, _MOST_SGD_GROWTH))


def _are_unset(options: SyncEveryOptions, situation: Situation, *names: str) -> bool:
    """Whether neither the user nor the model file has set any of these options."""
    defaults = type(options)()
    return all(name not in situation.given and getattr(options, name) == getattr(defaults, name) for name in names)


def _configures_sgd(options: WorkerOptimizerOptions) -> bool:
    """Whether the workers' optimizer has settings that are meant for SGD; a weight decay suits any."""
    return not options.worker_optimizer_params.keys() <= {"weight_decay"}


def _is_sgd(spec: OptimizerSpec) -> bool:
    return OPTIMIZERS[spec.name].torch_class is torch.optim.SGD


def _is_plain_sgd(spec: OptimizerSpec) -> bool:
    return _is_sgd(spec) and not spec.settings.get("momentum")


def _worker_settings(spec: OptimizerSpec, most_momentum: float) -> dict[str, Any]:
    """The settings of the model's optimizer for a worker's steps, with the rate before its growth."""
    settings = {**spec.settings, "lr": spec.rate}
    arguments = OPTIMIZERS[spec.name].arguments
    momentum = settings.get("momentum", arguments.get("momentum", 0))
    if momentum > most_momentum:
        settings["momentum"] = most_momentum
    if "betas" in arguments:
        first, second = settings.pop("betas", (arguments["betas"][0], _SQUARES_DECAY))
        settings |= {"beta_1": min(first, most_momentum), "beta_2": second}
    if _is_sgd(spec) and momentum < 1:
        step = spec.rate / (1 - momentum)
        lifted = max(step, min(SGD_RATE, _MOST_SGD_LIFT * step))
        settings["lr"] = _round(lifted * (1 - min(momentum, most_momentum)))
    return settings


def _limit_growth(
    growth: float,
    spec: OptimizerSpec,
    settings: dict[str, Any],
    options: SyncEveryOptions,
    situation: Situation,
    outer_momentum: float = 0.0,
) -> float:
    """The factor of the rate in `settings`: `growth`, as far as a worker can bear it and the run is long enough."""
    rate = settings["lr"]
    if not rate:
        return 1.0
    if _is_plain_sgd(spec):
        growth = _scale_chosen(options, situation).rate
    if _is_sgd(spec):
        most = _MOST_SGD_GROWTH * SGD_RATE * math.sqrt(max(0.0, 1 - settings.get("momentum", 0))) / rate
    else:
        travel = _LEAST_TRAVEL * min(1.0, _USUAL_RATE / rate)
        if situation.rounds is None:
            worker_steps = situation.epochs * situation.batches / situation.busy_workers
        elif isinstance(options, LocalOptions) or getattr(options, "synchronous", False):
            worker_steps = situation.rounds * options.sync_every
        else:
            worker_steps = situation.rounds * options.sync_every / situation.busy_workers
        growth = max(growth, travel * (1 - outer_momentum) / worker_steps)
        most_rate = min(situation.most_adaptive_rate, _MOST_COMPOUND_RATE * (1 - outer_momentum))
        most = min(_MOST_ADAPTIVE_GROWTH, most_rate / rate)
    return _round(max(1.0, min(growth, most)))


def _round(value: float) -> float:
    """To three digits, so that the log shows what is used."""
    return float(f"{value:.3g}")
