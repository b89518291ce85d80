"""Up to version 0.9.0, files were validated in larger batches than the user had asked for.

A summed or a contrastive loss depends on that size, so a resumed run, search or experiment keeps it. So does a call
whose code has never had to cope with the smaller batches, until it gives `val_batch`.
"""

from nnlo.logs import warn_once
from nnlo.model.global_batch.reductions import LossReduction
from nnlo.model.metrics import CustomMetric
from nnlo.training.job import Job

#: Smaller batches were enlarged to this many samples, as far as they fitted into this many bytes.
_SAMPLES = 256
_BYTES = 1 << 20


def choose_val_batch(job: Job, batch: int, samples: int, bytes_per_sample: int, warns: bool) -> int:
    """The size of the batches in which files with so many samples are scored: `batch`, or that of those releases."""
    enlarged = max(batch, min(_SAMPLES, _BYTES // max(1, bytes_per_sample)))
    if job.config.data.val_batch is not None or enlarged == batch:
        return batch
    if job.earlier.enlarges_val_batches:
        return enlarged
    if samples <= batch:
        return batch
    # Such a function may have no value for a small batch, as a recall without positive samples.
    if any(type(metric) is CustomMetric for metric in job.metrics):
        reason = "your metric function gets one batch at a time, and may need large ones"
    elif job.loss.step.function(validates=True) is not None:
        reason = "your step gets one batch at a time, and may need large ones"
    elif samples % batch == 1 and samples % enlarged != 1:  # `squeeze()` would remove its batch dimension
        reason = "the last batch would have a single sample"
        warns = warns and job.loss.reduction is not LossReduction.MEAN
    else:
        return batch
    if warns:
        fix = ": to choose it, give --val-batch" if job.takes_val_batch else ""
        effect = "The size can change the scores, the best epoch and the memory that is needed"
        warn_once(f"validation and tests use batches of {enlarged}, not {batch}, since {reason}. {effect}{fix}")
    return enlarged
