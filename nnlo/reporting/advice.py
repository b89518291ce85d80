"""Lines for the log: what a run computes on, how the number of workers affects it, and how to wait less for data."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

import torch

from nnlo.data.cut import LEAST_PART
from nnlo.data.datasets.wrappers import DatasetData, IterableData
from nnlo.data.h5 import H5Data
from nnlo.data.plan import TrainingDataPlan
from nnlo.errors import DataError
from nnlo.logs import announce
from nnlo.text.formatting import pluralize
from nnlo.training.plan.job_plan import JobPlan

#: From this share of a run on, and these seconds, the wait for a server is worth a line.
_LONG_WAIT = 0.25
_LONG_WAIT_SECONDS = 0.5
#: Filters that cost little beside a compression.
_LIGHT_FILTERS = ("shuffle", "fletcher32")
_STORE_PLAIN = "store the files without compression"


def describe_global_batch(job: JobPlan, data: TrainingDataPlan) -> str:
    """The global batch, for the first line of the log; empty if it is unknown, or needs no attention."""
    workers = job.topology.workers
    batch = (data.generated_size or job.data.batch_size) if job.kind.has_dataset else job.kind.batch_size
    if job.whole_reason:
        return f"{'one rank of a team' if job.has_teams else 'one worker'} computes each batch whole"
    samples = min(batch, data.samples) if job.kind.has_dataset else batch
    if job.splits_batches and 0 < samples < workers:
        return f"global batch {samples} for {workers} workers, so some workers rest"
    if data.size_gain and workers == 1 and not job.config.ranks.micro_batch:
        return "each batch is sorted by size"
    if data.size_gain:
        return f"each global batch is cut by size: {data.size_gain}"
    if workers > 1 and job.data.is_full_batch:
        return f"each step takes all samples, in {workers} parts"
    at_risk = "squeeze()" if job.syncs_plain_norms else "BatchNorm and squeeze()"
    if job.has_teams and batch and batch // job.batch_parts < LEAST_PART:
        return f"a team cuts each batch of {batch} into parts of one sample, on which {at_risk} may fail"
    if workers == 1 or not batch:
        return ""
    if job.splits_batches and batch // workers < LEAST_PART:
        return f"global batch {batch}, with parts of one sample, on which {at_risk} may fail"
    if job.splits_batches:
        return f"global batch {batch}, in {workers} parts"
    global_batch = job.step_batches * batch
    split_batch = job.algorithm.sync_every * batch
    if not job.has_user_rate or global_batch <= split_batch:
        return ""
    if job.has_teams or job.algo.downpour_reason:
        return f"global batch {global_batch}"
    return f"global batch {global_batch} (to keep it at {split_batch} on any number of ranks, {job.splitting_advice})"


def describe_repeated_reading(job: JobPlan, data: TrainingDataPlan) -> str:
    """Say that Downpour would divide the reading, if by default each worker reads all data; else empty."""
    if not (job.config.splits_by_mode and data.is_replicated and job.batch_parts > 1):
        return ""
    gain = "divides the files among the workers"
    if not job.train_files:
        gain = "lets a stream shard itself by nnlo.get_worker_info()" if job.data.makes_batches else "divides the data"
    return f"each worker reads all training data for its part of each batch: --mode downpour {gain}"


def advises_splitting_at_start(job: JobPlan) -> bool:
    """Whether the first lines of the log advise split batches, which later lines then do not repeat."""
    has_larger_batch = job.has_user_rate and job.step_batches > job.algorithm.sync_every
    return has_larger_batch and not (job.has_teams or job.algo.downpour_reason)


def announce_server_wait(job: JobPlan, waits: Sequence[float], seconds: float, is_validation_long: bool) -> None:
    """Say so if workers have waited long for the server in a run of so many `seconds`.

    The shortest of their `waits` counts, since the others include waiting for slower workers. The line gives no
    percentage, since those of `describe_time` include the set-up, and list the server's work separately.
    If `is_validation_long`, the advice on validation names split batches.
    """
    if waits and min(waits) > max(_LONG_WAIT * seconds, _LONG_WAIT_SECONDS):
        is_advised = advises_splitting_at_start(job) or is_validation_long
        advice = "give --mode allreduce" if job.has_teams or is_advised else job.splitting_advice
        announce(
            f"workers spent {min(*waits, seconds):,.1f} s of {seconds:,.1f} s of training waiting for the server, "
            "including its optimizer steps and other work: "
            f"to train without a server, {advice}; or relieve it by --n-servers, --compress or --sync-every",
            job.config.verbose,
        )


def advise_on_reading(job: JobPlan, plan: TrainingDataPlan) -> str:
    """Advice for workers that have waited long for their training data; empty if nnlo knows no remedy."""
    data = plan.source.data if plan.source else job.data
    advice = ""
    if plan.source and isinstance(data, H5Data) and not data.whole_files:
        with suppress(DataError, OSError):  # the training is done, so a file that has gone must not fail the job
            advice = _advise_on_file(data, plan.source.index.files[0])
    elif not isinstance(data, DatasetData | IterableData):
        advice = "let your own code do less for each sample, or read with a DataLoader that has num_workers"
    elif not (isinstance(data, DatasetData) and data.indexes_arrays):
        advice = "raise num_workers of a DataLoader, and give each rank a core for each of its processes"
    return advice and f"to wait less for data, {advice}"


def _advise_on_file(data: H5Data, file: str) -> str:
    """The advice for HDF5 files, judged by `file` alone."""
    decoding = data.describe_decoding(file)
    compressions = [name for name in decoding.filters if name not in _LIGHT_FILTERS]
    fixes = ["move the work of the function for features or labels into the model"] if data.applies_functions() else []
    if compressions:
        fixes.append(_advise_on_compression(data, file, compressions, decoding.threads))
    else:
        if not data.cached:
            fixes.append("copy the files to a local disk with --cache-data")
        if data.chunk_rows(file) > 1:
            fixes.append("store the files without chunks")
    return ", or ".join(fixes) or "give each rank more cores"


def _advise_on_compression(data: H5Data, file: str, compressions: list[str], threads: int) -> str:
    if threads:
        fix = "raise --read-threads" if data.get_decoding_threads() else "give each rank more cores"
        return f"{fix} (gzip was decoded by {threads} {'thread' if threads == 1 else 'threads'}), or {_STORE_PLAIN}"
    if compressions != ["deflate"]:
        cause = f"HDF5 decodes {compressions[0]} on one core"
        return f"{_STORE_PLAIN}, or with gzip, which nnlo decodes on all cores ({cause})"
    if data.get_decoding_threads() == 0:
        return f"leave out --read-threads 0, so that all cores decode, or {_STORE_PLAIN}"
    chunks = data.suggest_chunks(file, sys.maxsize)
    return f"{_STORE_PLAIN}, or store {chunks} (small chunks are decoded on one core)"


def describe_computing(gpu_models: Sequence[str], exchange: str = "") -> str:
    """For example "computes on 8 GPUs (NVIDIA A100), gradients by NCCL".

    Args:
        gpu_models: The model of each GPU that is in use.
        exchange: What travels between the ranks, and how; empty if nothing does. It is said only for GPUs,
            where a detour through the host is worth mending.
    """
    if not gpu_models:
        return "computes on the CPU"
    counts = Counter(gpu_models)
    models = [model if len(counts) == 1 else f"{count} x {model}" for model, count in counts.items()]
    place = f"{pluralize(len(gpu_models), 'GPU')} ({', '.join(models)})"
    return ", ".join(filter(None, [f"computes on {place}", exchange]))


def describe_carrier(route: str) -> str:
    """How GPUs' tensors travel, such as "by NCCL", given the `route` of an exchange plan (empty for MPI)."""
    if not route.startswith("by "):
        return "through the host and MPI"
    backend = route.removeprefix("by ")
    if backend == "nccl" and torch.version.hip:  # torch gives AMD's library the name of NVIDIA's
        return "by RCCL"
    return f"by {backend.upper()}" if backend.endswith("ccl") else route
