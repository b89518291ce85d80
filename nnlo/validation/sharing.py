"""Which workers take part in a validation, and why others do not.

Workers of a collective can all wait for a validation, and score it with their own weights: these are *helpers*; see
`collective`. Without `share_validation`, and in other modes, an *assistant* takes pieces if it happens to wait; see
`dispatcher`. With `split_batches=True`, there are no assistants, so that a hook on rank 0 sees all batches.
On GPUs, the workers are helpers without being asked if no mode is named and the master trains; see `shares_by_default`.

Assistants need at least `MIN_BATCHES` batches of files, arrays or a map-style dataset, and processors that round alike.
There are none with a GPU, `--master-trains`, Keras' metrics, `micro_batch`, random numbers in validation, or a metric
that needs more than 1 GiB of outputs.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from nnlo.adapter import adapter_of
from nnlo.algos import Pattern
from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.model.losses import is_library_loss
from nnlo.reporting.advice import advises_splitting_at_start
from nnlo.roles.context import RankContext
from nnlo.tensors.hooks import is_users_hook
from nnlo.text.formatting import pluralize
from nnlo.torch_compat import forward_hooks, global_forward_hooks
from nnlo.training.config.devices import CPU
from nnlo.training.plan.job_plan import JobPlan

#: Assistants take no part in a validation of fewer batches.
MIN_BATCHES = 8

SHARING_IS_OFF = (
    "that is the default: to validate on all ranks, give --share-validation (share_validation=True), "
    "unless a hook, a loss or a metric has to see every batch"
)
LOST_WORKER = "a worker was lost"
SET_BY_CALLBACK = "a callback has set something on rank 0 alone: let it follow from nnlo.get_worker_info() instead"


async def shares_by_default(transport: Transport, job: JobPlan, module: nn.Module, devices: Sequence[str]) -> bool:
    """Whether all ranks validate without `share_validation`, so that no GPU rests. Every rank must call this.

    They do not if a validation runs a step, a hook or a loss of the user's, which may collect the batches that it sees.
    """
    ranks = job.config.ranks
    all_train_on_gpus = job.config.splits_by_mode and ranks.master_trains and CPU not in devices
    if ranks.share_validation is not None or not all_train_on_gpus or transport.is_one_process:
        return False
    loss = job.given_loss
    has_users_step = loss.step.function(validates=True) is not None
    has_users_loss = not (loss.labels or is_library_loss(loss.function)) or adapter_of(module).has_users_loss()
    has_hooks = any(runs_users_hooks(part) for part in (module, loss.function) if isinstance(part, nn.Module))
    return not any(await all_gather_object(transport, has_users_step or has_users_loss or has_hooks))


def runs_users_hooks(module: nn.Module) -> bool:
    """Whether a forward pass calls a hook of the user's. torch has hooks of its own, as for `weight_norm`."""
    tables = [*global_forward_hooks(), *(table for part in module.modules() for table in forward_hooks(part))]
    hooks = [hook for table in tables for hook in table.values() if is_users_hook(hook)]
    return any(not str(getattr(hook, "__module__", "")).startswith("torch.") for hook in hooks)


def is_collective(transport: Transport, job: JobPlan) -> bool:
    """Whether the workers wait for each validation. Virtual ranks have only one thread and one set of generators."""
    is_virtual = isinstance(transport, VirtualTransport)
    return job.shares_validation and job.algorithm.pattern is Pattern.COLLECTIVE and not is_virtual


def find_fixed_obstacle(transport: Transport, job: JobPlan, context: RankContext) -> str:
    """Why the options or the data leave every validation to rank 0, with the remedy; else "". All ranks agree."""
    data = context.val_data
    ranks = job.config.ranks
    if data is None:
        return "there are no validation data"
    if ranks.share_validation is False:
        return "--no-share-validation (share_validation=False) says so"
    has_master = job.config.splits_by_mode and not ranks.master_trains  # whose waiting workers assist it
    if ranks.split_batches and not (has_master or job.shares_validation):
        return SHARING_IS_OFF
    if data.samples and not data.batches:
        return "the other ranks cannot read its files: put them on all hosts"
    if is_collective(transport, job):
        return describe_few_batches(1) if data.batches == 1 else ""
    if not data.batches:
        return f"this mode cannot share a stream: {advise_collective(job)}"
    return describe_few_batches(data.batches) if data.batches < MIN_BATCHES else ""


def describe_few_batches(batches: int) -> str:
    """The obstacle if there are not enough batches for all ranks. Their number is 0 if it is not known."""
    count = f"only {pluralize(batches, 'batch')}" if batches else "too few batches"
    return f"it has {count}: give a smaller --val-batch (val_batch)"


def advise_collective(job: JobPlan) -> str:
    """How to get a validation that all workers wait for."""
    if job.algorithm.pattern is Pattern.COLLECTIVE and job.shares_validation:  # so the ranks are virtual
        return "run on real ranks, by mpirun"
    if job.algorithm.pattern is Pattern.COLLECTIVE:
        return "give --share-validation (share_validation=True)"
    if advises_splitting_at_start(job):
        return "give --share-validation (share_validation=True) in a mode without a server, such as --mode allreduce"
    return f"{job.splitting_advice}, and give --share-validation (share_validation=True)"


def list_helpers(transport: Transport, job: JobPlan, context: RankContext) -> list[int]:
    """The workers that score a part of each validation; the same on all ranks of `transport`, the exchange group."""
    if not is_collective(transport, job) or find_fixed_obstacle(transport, job, context):
        return []
    first_rank = transport.rank_in_job(transport.peers[0])  # which may have a worker beside the coordinator
    return [peer for peer in transport.peers if transport.rank_in_job(peer) != first_rank]


def list_assistants(transport: Transport, job: JobPlan, context: RankContext) -> list[int]:
    """The workers that may be asked for pieces; the same on all ranks of `transport`, the exchange group."""
    if is_collective(transport, job) or transport.is_one_process or find_fixed_obstacle(transport, job, context):
        return []
    return [transport.peers[rank] for rank in job.topology.exchange_group.leads]
