"""Warns if gradients are averaged over batches, and a first batch shows that the loss is no mean over samples."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import torch
from torch import nn

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.data.loader import Batch, take_samples
from nnlo.data.plan import ProbeBatch, TrainingDataPlan
from nnlo.logs import LOG
from nnlo.manager.setup.probe import StepFacts, has_sample_rows
from nnlo.manager.setup.reachable import has_iterator, is_large, list_reachable, preserve_members
from nnlo.model.checks import run_step
from nnlo.model.inspect.state import preserve_state
from nnlo.model.inspect.walker import Member
from nnlo.model.losses import name_torch_loss
from nnlo.model.manual.trial import TrialStep
from nnlo.model.replica import batch_on_device
from nnlo.model.step import eval_mode
from nnlo.model.weighted_loss import WeightedLoss
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.named import compute_checksum, named_tensors, parameter_dtype
from nnlo.tensors.structure import list_arrays
from nnlo.training.job import Job

_MOST_SAMPLES = 32
#: The relative differences that rounding may cause. GPUs compute some float32 products with 10 bits.
_CPU_TOLERANCE = 1e-4
_DEVICE_TOLERANCE = 2e-3
_ABSOLUTE_TOLERANCE = 1e-6
#: A difference counts if it is this many times that between two runs on the same samples.
_NOISE_FACTOR = 1000


class _BatchLoss(NamedTuple):
    """The loss of a batch, the batch's weight in means, and how far rounding may have moved the loss."""

    value: float
    weight: float
    rounding: float


async def warn_if_loss_is_no_mean(
    transport: Transport, job: Job, module: nn.Module, data: TrainingDataPlan, facts: StepFacts | None
) -> None:
    """Warn if a step on several batches differs from a step on the global batch. Every rank calls this.

    Args:
        transport: All ranks of the job.
        job: The job, with its adapted step.
        module: This rank's model.
        data: This rank's training data.
        facts: What this rank has found of the training step; None if it does not train.
    """
    if job.step_batches == 1 and job.batch_parts == 1:
        return
    differs = False
    if facts and _needs_trial(job, facts):
        with suppress(Exception), warnings.catch_warnings(action="ignore"):  # a step may need whole batches
            differs = _is_no_mean(job, module, data)
    if any(await all_gather_object(transport, differs)) and transport.rank == 0:
        LOG.warning(
            "the loss is not a mean over samples, so nnlo trains the mean of the batches' losses, not the loss of the "
            "global batch: for a masked mean, give a step that returns {'loss': loss, 'samples': mask.sum()}; divide "
            "a sum by the number of samples; if the loss compares samples, give the whole global batch to one worker"
        )


def _needs_trial(job: Job, facts: StepFacts) -> bool:
    """Whether the user's code computes the loss. A model's loss with an unknown weight has its own warning."""
    loss = job.loss
    if isinstance(loss, WeightedLoss) or isinstance(loss.step.training, TrialStep) or not facts.is_weight_known:
        return False
    return facts.gives_loss or name_torch_loss(loss).labels is None


def _is_no_mean(job: Job, module: nn.Module, data: TrainingDataPlan) -> bool:
    """Whether the loss of a batch differs from the weighted mean over its parts; False if that cannot be observed."""
    members = list_reachable(job, module)
    if not _can_restore(members, module) or any(map(_always_uses_batch_statistics, module.modules())):
        return False
    batch = _read_batch(data, parameter_dtype(module))
    if batch.samples < 2 or not has_sample_rows(batch):
        return False
    size = min(batch.samples, _MOST_SAMPLES)
    with preserve_members(members, module):  # once for both runs, so that the user's own generators advance
        whole, again = (_compute_loss(job, module, take_samples(batch, slice(size)), seed) for seed in (0, 1))
    noise = _NOISE_FACTOR * abs(whole.value - again.value)

    def compute_part(start: int, stop: int) -> _BatchLoss:
        with preserve_members(members, module):
            return _compute_loss(job, module, take_samples(batch, slice(start, stop)), 0)

    cuts = [size // 2, size // 3] if size >= 6 else [size // 2]  # halves may have equal numbers of masked labels
    splits = [(compute_part(0, cut), compute_part(cut, size)) for cut in cuts]
    return any(_differs_from_mean(whole, parts, noise) for parts in splits)


def _differs_from_mean(whole: _BatchLoss, parts: Sequence[_BatchLoss], noise: float) -> bool:
    mean = sum(part.value * part.weight for part in parts) / sum(part.weight for part in parts)
    return abs(mean - whole.value) > noise + max(part.rounding for part in parts)


def _can_restore(members: Sequence[Member], module: nn.Module) -> bool:
    registered = set(map(id, named_tensors(module).values()))
    large = [member.value for member in members if is_large(member.value)]
    is_saved = all(id(value) in registered or isinstance(value, nn.Parameter) for value in large)
    return is_saved and not has_iterator(members)


def _always_uses_batch_statistics(layer: nn.Module) -> bool:
    kinds = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
    return isinstance(layer, kinds) and not layer.track_running_stats


def _read_batch(data: TrainingDataPlan, dtype: torch.dtype) -> Batch:
    """A first batch. The plan's sample of files has too few rows to show a mask."""
    assert data.sample is not None
    source = data.source
    if source is None or source.data.whole_files:
        return data.sample.to_batch(dtype)
    rows = min(source.data.batch_size, source.index.samples, _MOST_SAMPLES)
    with isolated_rng(0):
        return ProbeBatch(*source.index.read(source.data, 0, rows)).to_batch(dtype)


def _compute_loss(job: Job, module: nn.Module, batch: Batch, seed: int) -> _BatchLoss:
    """Run the training step in eval mode. The loss is NaN if the step updates statistics, as of BatchNorm, even so."""
    with isolated_rng(seed), preserve_state(module), eval_mode(module):
        buffers = _checksum_statistics(module)
        result = run_step(module, *batch_on_device(batch, module), job.loss)
        loss = job.loss.of(result).detach()
        value = float(loss.cpu()) if buffers == _checksum_statistics(module) else torch.nan
    tensors = [loss, *module.parameters(), *list_arrays(result.output)]
    dtypes = {tensor.dtype for tensor in tensors if torch.is_tensor(tensor) and tensor.is_floating_point()}
    epsilon = max(torch.finfo(dtype).eps for dtype in dtypes)
    tolerance = max(4 * epsilon, _CPU_TOLERANCE if loss.is_cpu else _DEVICE_TOLERANCE)
    weight = batch.samples if result.weight is None else result.weight
    return _BatchLoss(value, weight, tolerance * abs(value) + _ABSOLUTE_TOLERANCE)


def _checksum_statistics(module: nn.Module) -> list[int]:
    return [compute_checksum(buffer) for buffer in module.buffers() if buffer.is_floating_point()]
