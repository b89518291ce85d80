"""Decides how BatchNorm layers get the statistics that they have in one process."""

from __future__ import annotations

from contextlib import nullcontext

from torch import nn

from nnlo.algos.allreduce import Allreduce
from nnlo.combinations import UNSYNCED_NORMS, refuse
from nnlo.data.cut import warn_of_uneven_parts
from nnlo.data.plan import TrainingDataPlan
from nnlo.logs import LOG
from nnlo.manager.setup.step_kinds import list_fixes_for_pausing
from nnlo.manager.setup.whole import compute_whole
from nnlo.model.step.modes import in_mode
from nnlo.model.sync_norm.layers import is_frozen, list_norms
from nnlo.roles.plan import ExchangePlan
from nnlo.training.plan.job_plan import JobPlan


def plan_norms(
    job: JobPlan, plan: ExchangePlan, module: nn.Module, data: TrainingDataPlan, warns: bool
) -> tuple[str, bool]:
    """Return the `whole_reason` that the BatchNorm layers need, and whether the ranks have to meet at these layers.

    The ranks that share a batch add up their statistics at each layer. With `micro_batch`, each rank takes whole
    micro-batches instead. If the step cannot wait for other workers, a split batch is computed whole. Where ranks share
    batches, frozen layers are prepared too, since a callback or a step may unfreeze them. Until then, they exchange
    nothing.

    Raises:
        OptionsError: If `--sync-batchnorm` is given without split batches, and the workers cannot meet at the layers.
    """
    must_prepare = job.kind.is_loop or job.divides_batches or job.sync_batchnorm
    if not _list_shared_norms(job, module) or (not must_prepare and _has_only_frozen_norms(job, module)):
        return job.whole_reason, False
    obstacles = {  # what the user has to change before the workers can meet at each layer
        "give --mode allreduce": not isinstance(job.algorithm, Allreduce),
        "drop --n-processes, and start more workers": job.has_teams,
        "drop --micro-batch": job.config.ranks.micro_batch,
    }
    fixes = "; ".join([fix for fix, applies in obstacles.items() if applies] + list_fixes_for_pausing(plan))
    if fixes and not job.splits_batches and job.topology.workers > 1:
        if job.sync_batchnorm:
            refuse(UNSYNCED_NORMS, fixes=fixes)
        if warns and list_norms(module, includes_plain=False) and not _has_only_frozen_norms(job, module):
            LOG.warning("SyncBatchNorm normalises each worker's batch by itself here: to synchronise it, %s", fixes)
    if size := find_whole_micro_batch(job, module):
        if not (job.kind.is_loop or job.config.ranks.fixed_micro_batches):  # whose cuts keep micro-batches whole
            assert data.cut is not None
            data.cut.fixed_size = size
            if warns:
                warn_of_uneven_parts(min(job.data.batch_size, data.samples), data.cut.shares(0, 0), size)
        return job.whole_reason, False
    if not fixes or job.has_teams:  # the ranks of a team can meet in any mode
        return job.whole_reason, not job.kind.is_loop  # `Run.prepare` sets a loop's layers up
    if _has_only_frozen_norms(job, module):
        fixes += ", or give --no-sync-batchnorm if all layers stay frozen"
    return compute_whole(job, f"BatchNorm cannot wait for the other workers in this step: {fixes}"), False


def find_whole_micro_batch(job: JobPlan, module: nn.Module) -> int | None:
    """Return the size of the micro-batches, if BatchNorm needs each of them whole on one worker; else None."""
    cutter = job.loss.step.micro_batching
    size = cutter.most if cutter else job.config.ranks.micro_batch
    return size if job.divides_batches and _list_shared_norms(job, module) else None


def _list_shared_norms(job: JobPlan, module: nn.Module) -> list[nn.Module]:
    """Return the layers that are to normalise over samples which several ranks hold."""
    is_alone = job.whole_reason or (job.topology.workers == 1 and not job.has_teams)
    if is_alone or job.sync_batchnorm is False:
        return []
    return list_norms(module, job.syncs_plain_norms)


def _has_only_frozen_norms(job: JobPlan, module: nn.Module) -> bool:
    """Return whether no layer takes statistics in training, as the model is now."""
    with nullcontext() if module.training else in_mode(module, training=True):  # as the step does
        return all(map(is_frozen, _list_shared_norms(job, module)))
