"""Warns at the end of a run that has learnt less than one process would, since its M workers took fewer steps.

A synchronous step takes M batches. In EASGD each worker steps through its M-th of the batches, and GEM keeps the centre
to about the pace of one such worker. With the user's own unscaled rate, nothing makes up for that.

The advice follows from measurements with benchmarks/studies/model_quality.py:

- More epochs helped every recipe, so the warning always names them.
- A higher rate costs no time, but made recipes diverge whose rate was high already. So it is advised up to a limit.
- `--scale auto` suits synchronous steps, but leaves 2 workers alone, and raises the rate too little in EASGD and GEM.
- Asynchronous steps of 2 workers match one process with Adam. Stale gradients harm SGD with momentum.
"""

from __future__ import annotations

from dataclasses import replace

from nnlo.algos.easgd import EasgdOptions
from nnlo.algos.gem import GemOptions
from nnlo.algos.scaling import FEW_WORKERS
from nnlo.logs import LOG
from nnlo.training.job import Job

#: The highest rates to advise: for SGD, and for optimizers whose rate is about the size of a weight's step.
_MOST_SGD_RATE = 0.1
_MOST_ADAPTIVE_RATE = 0.03


def takes_few_steps(job: Job) -> bool:
    """Whether the workers take fewer steps than one process at the user's rate, without the user's asking for that."""
    has_chosen_scale = job.config.facts.get("--scale auto") or job.config.facts.get("--scale off")
    if job.topology.workers == 1 or has_chosen_scale or not job.has_user_rate:
        return False
    if job.scale:
        return job.scale.keeps_recipe
    return (
        isinstance(getattr(job.algorithm, "options", None), EasgdOptions | GemOptions) and not job.algorithm.synchronous
    )


def warn_of_few_steps(job: Job, steps: int, batches: int, optimizer: str, rate: float) -> None:
    """Warn that a job which `takes_few_steps` has ended while its loss was falling.

    Args:
        job: The job.
        steps: Its steps of the centre weights.
        batches: The batches of all its workers.
        optimizer: The name of its optimizer's class, in lower case; "" if the mode has none.
        rate: Its highest learning rate; NaN if that is not known.
    """
    workers = job.topology.workers
    if job.algorithm.synchronous:
        plain_steps = batches // job.algorithm.sync_every
    else:
        plain_steps = batches
        steps = -(-batches // workers)
    factor = round(plain_steps / steps)
    if factor < 2:  # an epoch has too few batches for the workers
        return
    advice = f"--rounds {job.rounds * factor}" if job.rounds else f"--epochs {job.epochs * factor}"
    # A search warns once, so its advice has to suit the optimizers and rates of all trials.
    if not job.config.is_trial and (faster := _advise_pace(job, factor, batches, optimizer, rate)):
        advice = f"{faster}, or with {advice}"
    LOG.warning(
        "the training loss was still falling at the end: with %d workers the run took %d steps, where one process "
        "takes %d: train again with %s",
        workers, steps, plain_steps, advice,
    )  # fmt: skip


def _advise_pace(job: Job, factor: int, batches: int, optimizer: str, rate: float) -> str:
    """What gets further in the same epochs, if one process takes `factor` times the steps; "" if nothing is safe."""
    if not rate > 0:
        return ""
    most_growth = round(_find_most_rate(job, optimizer) / rate, 6)
    if 1 < _find_auto_growth(job, batches) <= most_growth:
        return "--scale auto"
    growth = int(min(factor, most_growth))
    if growth < 2:
        return ""
    if job.algorithm.synchronous and job.topology.workers <= FEW_WORKERS and optimizer in ("adam", "adamw"):
        return "--no-synchronous"
    return f"{growth} times the learning rate"


def _find_most_rate(job: Job, optimizer: str) -> float:
    options = getattr(job.algorithm, "options", None)
    if isinstance(options, GemOptions):  # its momentum sums the gradients that Adam's averages
        return _MOST_ADAPTIVE_RATE * (1 - options.gem_momentum) if options.gem_adaptive else _MOST_SGD_RATE
    return _MOST_SGD_RATE if optimizer == "sgd" else _MOST_ADAPTIVE_RATE


def _find_auto_growth(job: Job, batches: int) -> float:
    """The factor by which `--scale auto` would raise the rate of synchronous steps; 1 in other modes."""
    if not (job.algorithm.synchronous and job.auto_scale):
        return 1.0
    request = replace(job.auto_scale, is_explicit=True, keeps_rate=False)
    scale = replace(job, auto_scale=request).scaled(None, batches / job.epochs).scale
    return scale.rate if scale else 1.0
