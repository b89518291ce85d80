"""Warns before training of settings that are known to train badly."""

from __future__ import annotations

from torch.optim import Optimizer

from nnlo.algos.dana import find_misfit
from nnlo.algos.downpour import ASYNCHRONOUS_OPTIONS, DownpourOptions
from nnlo.algos.local import LocalOptions
from nnlo.logs import LOG
from nnlo.options import flag_of
from nnlo.training.plan.job_plan import JobPlan

#: The lag is the staleness times m / (1 - m), the mean age of the gradients in a momentum m. SGD suffers from the lag
#: of 2 workers with m = 0.9 on. Adam and its like bear that of 7, or of 3 if the rate times the staleness is high.
_SGD_LAG = 8.9
_ADAM_LAG = 60.0
_BOLD_ADAM_LAG = 25.0
_BOLD_ADAM_MOVE = 0.025
#: A rate that is divided by the staleness bears so many times the lag.
_DIVISOR_GAIN = 8
#: From this outer momentum on, local SGD does not bear the errors of the coarsest codecs.
_HIGH_OUTER_MOMENTUM = 0.8


def estimate_staleness(job: JobPlan) -> float:
    """The steps by which a gradient of equal workers is late; 0 unless the mode is asynchronous Downpour."""
    options = getattr(job.algorithm, "options", None)
    if not isinstance(options, DownpourOptions) or options.synchronous:
        return 0.0
    updates = job.topology.workers * (1 + options.pipeline) - 1
    if options.max_staleness is not None:
        updates = min(updates, options.max_staleness)
    return updates / (options.aggregate or 1)


def warn_of_stale_momentum(job: JobPlan, optimizer: Optimizer, is_resumed: bool) -> None:
    """Warn if the job's gradients are too stale for the momentum of the optimizer's first parameter group."""
    group = optimizer.param_groups[0]
    staleness = estimate_staleness(job)
    if momentum := group.get("momentum"):
        limit = _SGD_LAG
    else:
        momentum = group["betas"][0] if "betas" in group else group.get("beta_1")
        is_bold = (group.get("lr") or 0.0) * staleness >= _BOLD_ADAM_MOVE
        limit = _BOLD_ADAM_LAG if is_bold else _ADAM_LAG
    if job.config.facts.get("--staleness"):
        limit *= _DIVISOR_GAIN
    if not momentum or staleness * momentum < limit * (1 - momentum):
        return
    flags = [flag for flag in map(flag_of, ASYNCHRONOUS_OPTIONS) if job.config.facts.get(flag)]
    cure = f"leave out {' and '.join(['--mode downpour', *flags])}, so that the workers take the steps of one process"
    if not find_misfit(optimizer):
        cure += "; or give --mode dana, which is asynchronous too and bears more staleness"
    if is_resumed:
        cure = f"start a new run from these --weights, and {cure}"
    LOG.warning(
        "asynchronous gradients have a staleness of about %.2g here; with a momentum of %.3g, such runs often learn "
        "badly or not at all: %s",
        staleness, momentum, cure,
    )  # fmt: skip


def warn_of_coarse_codec(job: JobPlan) -> None:
    """Warn if an outer momentum, such as DiLoCo's, adds up the errors of sparse updates, or of updates with one bit."""
    options = getattr(job.algorithm, "options", None)
    if not isinstance(options, LocalOptions) or options.outer_momentum < _HIGH_OUTER_MOMENTUM:
        return
    codec = options.codec
    if codec and (codec.name in ("topk", "sign") or getattr(codec.settings, "bits", None) == 1):
        LOG.warning(
            "--compress %s trains badly with an outer momentum of %g: give --compress bins:bits=4, or "
            "--outer-momentum 0 without --nesterov-outer",
            options.compress, options.outer_momentum,
        )  # fmt: skip
