"""Has `fit` compute each batch whole, for a program whose parts do not give the result of one process.

The first worker then reads, collates and computes all rows, with the random numbers of one process. The other workers
rest, and get its gradient and its buffers in the usual exchange. So each of them can take over if the first is lost.
In a team, the leader computes each batch, and the members rest.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from torch import nn

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.data.plan import TrainingDataPlan
from nnlo.logs import LOG
from nnlo.manager.setup.probe import list_trial_batches
from nnlo.model.global_batch.gathered_loss import LossRule
from nnlo.model.global_batch.time_axis import watch_time_axis
from nnlo.training.plan.job_plan import JobPlan


def compute_whole(job: JobPlan, reason: str) -> str:
    """Return the job's next `whole_reason`: `reason`, as "cause: cure", unless its batches have no parts anyway.

    Every rank must make the same call, before `apply_whole`.
    """
    return job.whole_reason if job.batch_parts == 1 else reason


@contextmanager
def watch_batch_axis(job: JobPlan, module: nn.Module, data: TrainingDataPlan) -> Iterator[list[str]]:
    """A context for the probe. It yields a list, which gets a finding if collated batches are cut along their time."""
    findings: list[str] = []
    with ExitStack() as watches:
        if data.sample and _cuts_ready_batches(job, data) and job.batch_parts > 1:
            for part in list_trial_batches(data.sample, module):
                watches.enter_context(watch_time_axis([module], (part.x, part.y), part.samples, findings.append))
        yield findings


async def follow_data(transport: Transport, job: JobPlan, data: TrainingDataPlan, findings: list[str]) -> str:
    """Return the `whole_reason`, which has a value if batches cannot be cut, or if `watch_batch_axis` has `findings`.

    Every rank must call this.
    """
    if data.whole_reason:
        return compute_whole(job, data.whole_reason)
    if _cuts_ready_batches(job, data) and (found := list(filter(None, await all_gather_object(transport, findings)))):
        return compute_whole(job, f"{found[0][0]}: put the samples first, or give a DataLoader of single samples")
    return job.whole_reason


def _cuts_ready_batches(job: JobPlan, data: TrainingDataPlan) -> bool:
    """Return whether ranks take their rows from batches that the user's code has made."""
    if job.has_teams:
        return job.data.makes_batches or job.collates_whole
    return data.cut is not None and data.is_replicated


def apply_whole(job: JobPlan, data: TrainingDataPlan, warns: bool) -> LossRule:
    """If batches are computed whole, tell this worker's cut, and warn; returns the final `loss_rule`."""
    if not job.whole_reason:
        return job.loss_rule
    assert data.cut is not None
    data.cut.is_whole = True
    if warns:
        who = "one rank of a team" if job.has_teams else "one worker"
        LOG.warning("%s computes each batch whole, so more ranks bring no speed: %s", who, job.whole_reason)
    has_micro_batches = job.loss.step.micro_batching is not None or job.data.is_full_batch
    needs_rule = has_micro_batches or job.step_batches > 1
    return job.loss_rule if needs_rule else LossRule()
