"""Decides whether BatchNorm layers normalise over the samples of all workers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from torch import nn

from nnlo.algos.allreduce import Allreduce
from nnlo.combinations import UNSYNCED_NORMS, refuse
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.manager.setup.step_kinds import list_fixes_for_pausing
from nnlo.model.sync_norm import list_norms
from nnlo.roles.plan import ExchangePlan
from nnlo.training.job import Job


def plan_norms(job: Job, plan: ExchangePlan, module: nn.Module, warns: bool) -> ExchangePlan:
    """Return the exchange plan, set to synchronise BatchNorm if `--sync-batchnorm` or `SyncBatchNorm` asks for it.

    With `warns`, it warns if layers normalise each worker's samples separately, and the user has not chosen that.

    Raises:
        OptionsError: If the option is given, and the run cannot synchronise the layers.
    """
    option = job.config.ranks.sync_batchnorm
    if job.config.ranks.micro_batch and option is None:
        _check_micro_batches(job, module, warns)
        return plan
    if option is False or job.whole_reason or (job.topology.workers == 1 and job.topology.processes == 1):
        return plan
    chosen = list_norms(module, includes_plain=job.syncs_plain_norms)
    if not chosen or (not option and all(_is_frozen(job, layer) for layer in chosen)):
        return plan
    if fixes := "; ".join(list_fixes_for_norms(job, plan, module)):
        if option:
            refuse(UNSYNCED_NORMS, fixes=fixes)
        if warns:
            LOG.warning("BatchNorm normalises each rank's batch by itself here: to synchronise it, %s", fixes)
        return plan
    if job.kind.is_loop:  # `Run.prepare` has already set the layers up
        return plan
    return replace(plan, syncs_norms=True)


def _check_micro_batches(job: Job, module: nn.Module, warns: bool) -> None:
    """With `--micro-batch`, raise OptionsError for SyncBatchNorm, and warn that BatchNorm sees only micro-batches."""
    if list_norms(module, includes_plain=False):
        raise OptionsError(
            "SyncBatchNorm needs the whole batch at each layer, which --micro-batch does not hold: drop that option, "
            "or give --no-sync-batchnorm to normalise each micro-batch by itself"
        )
    layers = list_norms(module, includes_plain=True)
    if warns and not job.config.ranks.fixed_micro_batches and not all(_is_frozen(job, layer) for layer in layers):
        LOG.warning(
            "BatchNorm normalises each micro-batch by itself: for the same weights on any number of ranks, give "
            "--fixed-micro-batches (fixed_micro_batches=True); to keep it so, --no-sync-batchnorm",
        )


def _is_frozen(job: Job, layer: Any) -> bool:
    """Return whether a BatchNorm layer stays in eval mode, on running statistics; always False in a custom loop."""
    return not job.kind.is_loop and not layer.training and getattr(layer, "running_mean", None) is not None


def list_fixes_for_norms(job: Job, plan: ExchangePlan, module: nn.Module) -> list[str]:
    """Return what the user has to change before BatchNorm can be synchronised across workers; [] if nothing."""
    obstacles = {
        "give --mode allreduce": not isinstance(job.algorithm, Allreduce),
        "drop --n-processes, and start more workers": job.topology.processes > 1,
        "drop --compile": job.config.devices.compile,
    }
    return [fix for fix, applies in obstacles.items() if applies] + list_fixes_for_pausing(job, plan, module)
