"""Sets up the checks of what a user's `generate_data` reads and yields."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.data.base import Data, count_batch
from nnlo.data.order.first_pass import ClassWatcher, CountWatcher, PassWatcher, list_classes
from nnlo.data.plan import ProbeBatch
from nnlo.data.sources import list_own_files
from nnlo.errors import DataError
from nnlo.manager.order.generator_state import has_own_generator
from nnlo.training.config.scored_set import VALIDATION_SET
from nnlo.training.plan.job_plan import JobPlan


def has_own_count(data: Data) -> bool:
    return has_own_generator(data) and type(data).count_data is not Data.count_data


def watch_count(
    transport: Transport, job: JobPlan, data: Data, sample: ProbeBatch | None, counts: Sequence[int]
) -> list[PassWatcher]:
    """Return what checks the user's `count_data` on the first worker; `counts` are those that add up to an epoch."""
    if not has_own_count(data) or transport.rank != job.topology.leads[0]:
        return []
    batch = data.batch_size
    if not sample or count_batch(sample.x, sample.y) != batch:  # its first axis may be time
        return []
    files = len(job.train_files[:: len(counts)])
    epochs = job.epochs if job.rounds is None else 1
    watcher = CountWatcher(type(data).__name__, counts[0], max(1, files) * (batch - 1), epochs)
    if files and len(counts) > 1 and max(counts) - min(counts) <= 1:  # perhaps all samples, divided by the workers
        watcher.alternative = sum(counts) * files / len(job.train_files)
    return [watcher]


async def watch_classes(
    transport: Transport, job: JobPlan, data: Data, sample: ProbeBatch | None, classifies: bool
) -> list[PassWatcher]:
    """Return what checks on the first worker that its files have several classes. Every rank must call this.

    `sample` is this rank's first batch; None unless it is from a share of the files.
    """
    if not (classifies and has_own_generator(data)) or data.shards_itself or job.topology.workers == 1:
        return []
    classes = list_classes(sample.x, sample.y) if sample else []
    by_rank = await all_gather_object(transport, classes)
    first, *others = job.topology.leads
    if transport.rank != first or not classes:
        return []
    return [ClassWatcher(type(data).__name__, [by_rank[lead] for lead in others], job.splitting_advice)]


def refuse_unread_files(job: JobPlan, data: Data) -> None:
    """Raise DataError if `data`, which was given the files to score, has made its first batch without them."""
    can_tell = has_own_generator(data) and type(data).file_names is Data.file_names
    if not can_tell or data.reads_files or not job.val_files:
        return
    own_files = job.train_files
    if job.val_data is not job.data:
        if job.config.scored_set is VALIDATION_SET:  # an object of its own knows what to validate on
            return
        own_files = list_own_files(job.val_data) or own_files
    if job.val_files != own_files:
        flag = "val_list (--val-data)" if job.config.scored_set is VALIDATION_SET else job.config.scored_set.flag
        raise DataError(
            f"generate_data() of {type(data).__name__} does not read self.file_names, so the scores would not be those "
            f"of the files of {flag}: read self.file_names there, or give an object with these samples as val_data"
        )
