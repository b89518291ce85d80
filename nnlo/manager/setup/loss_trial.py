"""Tries the loss on slices of a first batch: is it a mean over samples, and does it work on gathered outputs?"""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from nnlo.adapter import adapter_of
from nnlo.data.base import split_batch
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.loader import Batch, make_batch, take_samples
from nnlo.data.plan import ProbeBatch, TrainingDataPlan
from nnlo.errors import describe_error
from nnlo.io_errors import raise_if_io_error, suppress_unless_io_error
from nnlo.manager.setup.probe import StepFacts, has_sample_rows
from nnlo.manager.setup.reachable import has_iterator, is_large, list_reachable, preserve_members
from nnlo.model.checks import run_step
from nnlo.model.global_batch.gathered_loss import describe_shapes, get_loss_inputs, join_result
from nnlo.model.global_batch.gradient_sample import is_mean_gradient, sample_gradient
from nnlo.model.global_batch.reductions import LossReduction
from nnlo.model.global_batch.step_group import GatherCalls
from nnlo.model.inputs import split_labels
from nnlo.model.inspect.state import preserve_state
from nnlo.model.inspect.walker import Member
from nnlo.model.replica import batch_on_device
from nnlo.model.step import eval_mode, training_mode
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.gather.joining import Joining
from nnlo.tensors.gather.parts import ListMemory, Outline, Part, Piece
from nnlo.tensors.gather.rows import Parts
from nnlo.tensors.named import compute_checksum, named_tensors, parameter_dtype
from nnlo.tensors.rows import digest_rows, list_rows
from nnlo.tensors.structure import is_array, list_arrays, list_non_tensors, map_tensors
from nnlo.training.job import Job

_MOST_SAMPLES = 32
_HALVED_SAMPLES = 4
#: Fewer samples are differentiated, since that takes three times as long.
_DIFFERENTIATED_SAMPLES = 8
#: The relative differences that rounding may cause. GPUs compute some float32 products with 10 bits.
_CPU_TOLERANCE = 1e-4
_DEVICE_TOLERANCE = 2e-3
_ABSOLUTE_TOLERANCE = 1e-6
#: A difference counts if it is this many times that between two runs on the same samples.
_NOISE_FACTOR = 1000


@dataclass(frozen=True)
class LossFindings:
    """What trying the loss on a first batch has shown: whether it needs the global batch, and can be given it.

    A "part" is one worker's slice of the batch. The fields are plain values, so that the ranks can exchange them.

    Attributes:
        is_mean: Whether the loss of a batch is the weighted mean over its parts; None if that could not be observed.
        obstacle: Why the loss cannot be computed from the joined rows of the parts; empty if it can.
        doubt: Why the loss of the joined rows may not be the loss of the whole batch; empty if it is.
        needs_whole_collation: Whether `collate_fn` makes labels that depend on the batch, and `collate_whole` helps.
        gathers_itself: Whether the loss calls `nnlo.gather`, or the model returns gathered rows.
        input_bytes: The size of a sample.
        output_bytes: The size of the model's output for a sample.
        adds_no_mean: Whether the terms that a Keras model adds to its loss were observed to be no mean over samples.
        can_repeat: Whether `--batch all` may compute a gathered loss in two passes over micro-batches by default.
    """

    is_mean: bool | None = None
    obstacle: str = ""
    doubt: str = ""
    needs_whole_collation: bool = False
    gathers_itself: bool = False
    input_bytes: float = 0
    output_bytes: float = 0
    adds_no_mean: bool = False
    can_repeat: bool = False

    def shrink(self, factor: float) -> LossFindings:
        """Return a copy with the byte sizes divided by `factor`, to undo the float64 of `nnlo check`."""
        return replace(self, input_bytes=self.input_bytes / factor, output_bytes=self.output_bytes / factor)


class _BatchLoss(NamedTuple):
    """The result of one trial run of the training step and its loss on a batch, or on a slice of a batch.

    Attributes:
        value: The loss; NaN if it has failed.
        weight: The weight of the samples in means.
        rounding: How far rounding may have moved the loss.
        rows: The tensors that the loss was to be computed from, on the host.
        outlines: Those of the `Part` that has these tensors.
        output_bytes: The size of the output.
        failure: The error of the loss, if any.
        is_comparable: False if the samples have influenced each other, as by statistics that the step updates.
        gathers_in_step: Whether the step or the model has called `nnlo.gather`.
        gathers_in_loss: Whether the loss function has called `nnlo.gather`.
        tolerance: The relative error that rounding may cause.
        gradient: Some elements of each parameter's gradient, if the trial differentiates.
    """

    value: float
    weight: float
    rounding: float
    rows: list[Tensor]
    outlines: list[Outline]
    output_bytes: int
    failure: str
    is_comparable: bool
    gathers_in_step: bool
    gathers_in_loss: bool
    tolerance: float
    gradient: list[Tensor]


def observe_mean(job: Job, module: nn.Module, data: TrainingDataPlan, trains: bool, **fixed: Any) -> bool | None:
    """Return whether a first batch's loss equals the weighted mean of its slices' losses; None if that is unclear.

    `trains` selects training mode. `fixed` overrides fields of the step's result.
    """
    # A step may need whole batches.
    with suppress_unless_io_error("--train-data"), warnings.catch_warnings(action="ignore"):
        if not (trial := _LossTrial(job, module, trains, **fixed)).can_restore:
            return None
        batch = _read_batch(data, parameter_dtype(module))
        if not _is_plain(batch) and (batches := _collate(job, module, min(job.data.batch_size, _MOST_SAMPLES))):
            return _is_mean(*trial.run_twice(*batches[:2]), list(map(trial.run, batches[2:])))
        if _can_cut(batch):
            batch, whole, noise = trial.run_on_few(batch)
            return _is_mean(whole, noise, [trial.run(take_samples(batch, rows)) for rows in _cut_rows(batch.samples)])
    return None


def observe_mean_gradient(job: Job, module: nn.Module, data: TrainingDataPlan) -> bool | None:
    """Return whether a first batch's gradient equals the weighted mean of its slices'; None if that is unclear.

    A fresh model has nearly the same loss for every sample, so that any mean of losses seems right. Its gradients
    differ. Training mode comes first, since a loss may have further terms there; dropout leaves it to eval mode.
    """
    groups = []
    with suppress_unless_io_error("--train-data"), warnings.catch_warnings(action="ignore"):
        groups = _list_groups(job, module, data)
    for trains in (True, False):
        with suppress_unless_io_error("--train-data"), warnings.catch_warnings(action="ignore"):
            trial = _LossTrial(job, module, trains, differentiates=True)
            if groups and trial.can_restore and (is_mean := trial.compare_gradients(groups)) is not None:
                return is_mean
    return None


def _list_groups(job: Job, module: nn.Module, data: TrainingDataPlan) -> list[list[Batch]]:
    """Return small batches, each followed by pairs of its slices.

    To save memory, none is larger than a micro-batch, or than the plan's sample if that has two samples or more.
    """
    dtype = parameter_dtype(module)
    batch = _read_batch(data, dtype)
    size = min(max(batch.samples, 2), _DIFFERENTIATED_SAMPLES)
    if cutter := job.loss.step.micro_batching:
        size = min(size, cutter.most)
    if size == 1:
        return []
    if job.splits_batches and isinstance(job.data, DatasetData):  # the plan's sample is only a worker's part
        rows = job.data.choose_trial_rows(min(job.data.batch_size, _DIFFERENTIATED_SAMPLES))
        with isolated_rng(0):
            batch = make_batch(job.data, *split_batch(job.data.read_batch(rows, 0)), dtype, len(rows))
        if not _is_plain(batch) and (batches := _collate(job, module, size)):
            return [batches[1:]]
    if not _can_cut(batch):
        return []
    samples = min(batch.samples, _DIFFERENTIATED_SAMPLES)
    wholes = [take_samples(batch, slice(first, min(first + size, samples))) for first in range(0, samples - 1, size)]
    return [[whole, *(take_samples(whole, rows) for rows in _cut_rows(whole.samples))] for whole in wholes]


def observe_added_terms(job: Job, module: nn.Module, data: TrainingDataPlan) -> bool:
    """Return True if a Keras model's `add_loss` terms are not a mean over samples, in eval or in training mode."""
    step = replace(job.loss.step, reduction=LossReduction.UNKNOWN)  # which keeps the terms apart from any loss
    job = replace(job, loss=job.loss.with_step(step))
    modes = (False, True) if adapter_of(module).is_keras and not step.training else ()
    return any(observe_mean(job, module, data, trains, loss=torch.zeros((), device="cpu")) is False for trains in modes)


def observe_joining(
    job: Job, module: nn.Module, data: TrainingDataPlan, facts: StepFacts, sample: ProbeBatch | None
) -> LossFindings:
    """Test whether the loss, given the concatenated outputs of a batch's slices, equals the whole batch's loss.

    That shows whether outputs can be all-gathered for it. Pass a full-size batch as `sample` if the loss fails on less.
    """
    # Keras' added terms stay with each part, and have their own trial; version 0.4.0 counted them in this one.
    fixed: dict[str, Any] = {} if job.earlier_loss == "unrecorded" else {"penalty": None}
    trial = _LossTrial(job, module, False, **fixed)
    obstacle = "the outputs or labels are not tensors with a row for each sample" if facts.output_bytes is None else ""
    by_probe = LossFindings(None, obstacle, gathers_itself=facts.calls_gather, output_bytes=facts.output_bytes or 0)
    with warnings.catch_warnings(action="ignore"):
        try:
            findings = _try_joining(trial, module, data, sample) if trial.can_restore else by_probe
        except Exception as error:
            raise_if_io_error("--train-data", error)
            return LossFindings(obstacle=f"its trial fails ({describe_error(error)})")
        with suppress_unless_io_error("--train-data"):  # collate_fn may need a full batch, or samples without copies
            batches = [] if findings.obstacle or job.topology.workers == 1 else _collate(job, module, _HALVED_SAMPLES)
            if batches and _have_labels_by_part(job, module, batches[1:]):
                obstacle = "collate_fn makes labels that depend on the batch"
                return replace(findings, obstacle=obstacle, needs_whole_collation=_can_cut(batches[0]))
    return findings


def _try_joining(
    trial: _LossTrial, module: nn.Module, data: TrainingDataPlan, sample: ProbeBatch | None
) -> LossFindings:
    dtype = parameter_dtype(module)
    batch = sample.to_batch(dtype) if sample else _read_batch(data, dtype)
    batch, whole, noise = trial.run_on_few(batch)
    if trial.switch_to_training(batch, whole):
        batch, whole, noise = trial.run_on_few(batch)
    return replace(
        trial.join(batch, whole, noise),
        gathers_itself=whole.gathers_in_loss or (whole.gathers_in_step and trial.returns_gathered_rows(batch, whole)),
        input_bytes=sum(array.nbytes for array in list_arrays([batch.x, batch.y])) / batch.samples,
        output_bytes=whole.output_bytes / batch.samples,
    )


def _collate(job: Job, module: nn.Module, most: int) -> list[Batch]:
    """Collate up to `most` samples with the user's `collate_fn`; return that batch twice, and then its slices.

    Returns [] unless each worker's samples are collated separately by a `collate_fn` of the user's.
    """
    if job.config.ranks.collate_whole or not isinstance(job.data, DatasetData):
        return []
    collated = job.data.collate_parts(most, lambda size: [slice(size), slice(size), *_cut_rows(size)])
    return [make_batch(job.data, *split_batch(batch), parameter_dtype(module), size) for batch, size in collated]


def _have_labels_by_part(job: Job, module: nn.Module, batches: Sequence[Batch]) -> bool:
    """Return whether labels depend on the collated batch, as token counts do; `batches` is a batch and its halves."""
    labels = [split_labels(module, batch.x)[1] if batch.y is None else batch.y for batch in batches]
    memory = ListMemory()
    parts = [Part([Piece(y, [batch.samples], memory)]) for y, batch in zip(labels, batches, strict=True)]
    joining = Joining([part.outlines for part in parts[1:]])
    packed = list(map(joining.pack_own, parts))
    # With the items of both halves in its lists of samples, a half must have the numbers of the whole batch.
    fields = len(packed[1]) - joining.columns
    columns = list(map(torch.cat, zip(packed[1][fields:], packed[2][fields:], strict=True)))
    labels[1:] = [joining.fill(y, [*own[:fields], *columns]) for y, own in zip(labels[1:], packed[1:], strict=True)]
    whole, *halves = (list_non_tensors(map_tensors(y, lambda t: None if list_rows(t) else t.item())) for y in labels)
    numbers = [[value for value in values if not isinstance(value, str)] for values in (whole, *halves)]
    if (whole and job.earlier_loss == "unrecorded") or any(map(is_array, whole)) or numbers != [numbers[0]] * 3:
        return True
    for rows, *of_halves in zip(*packed, strict=True):
        values = torch.cat([half.flatten() for half in of_halves])
        is_padded = len(values) != rows.numel()
        if not (is_padded or torch.allclose(values.sort().values, rows.flatten().sort().values, equal_nan=True)):
            return True
    return False


class _LossTrial:
    """Runs the training step and its loss on trial batches, and undoes the side effects.

    `trains` selects training mode instead of eval mode. With `differentiates`, each run has a backward pass too.
    `fixed` overrides fields of the step's result.

    Attributes:
        can_restore: Whether the side effects can be undone; otherwise the step must not be run.
    """

    def __init__(
        self, job: Job, module: nn.Module, trains: bool, *, differentiates: bool = False, **fixed: Any
    ) -> None:
        self._loss = job.loss.with_step(replace(job.loss.step, defers_loss=True))
        self._module = module
        self._mode = training_mode if trains else eval_mode
        self._differentiates = differentiates
        self._fixed = fixed
        self._lists = ListMemory()
        self._resumes_old_run = job.earlier_loss == "unrecorded"
        self._members = list_reachable(job, module)
        self._relates_samples = any(map(_always_uses_batch_statistics, module.modules()))
        self.can_restore = _can_restore(self._members, module)

    def run_on_few(self, batch: Batch) -> tuple[Batch, _BatchLoss, float]:
        """Call `run_twice` on the first 32 samples, or all if that fails; return those samples, result and noise."""
        if _can_cut(batch) and batch.samples > _MOST_SAMPLES:
            with suppress(Exception):
                few = take_samples(batch, slice(_MOST_SAMPLES))
                whole, noise = self.run_twice(few, few)
                if not whole.failure:
                    return few, whole, noise
        return batch, *self.run_twice(batch, batch)

    def run_twice(self, batch: Batch, same: Batch) -> tuple[_BatchLoss, float]:
        """Run the step on `batch` and its copy `same` under two seeds; return the first result and a noise bound.

        The bound is how far losses may differ by chance. It is NaN if samples influence each other, as in BatchNorm.
        """
        with preserve_members(self._members, self._module):  # once, so that the user's own generators advance
            whole, again = self._compute(batch, 0), self._compute(same, 1)
        is_comparable = whole.is_comparable and not self._relates_samples
        return whole, _NOISE_FACTOR * abs(whole.value - again.value) if is_comparable else math.nan

    def compare_gradients(self, groups: Sequence[Sequence[Batch]]) -> bool | None:
        """Given batches that are each followed by pairs of slices, return whether each pair has its batch's gradient.

        Returns None if the gradient is random, or if the samples influence each other, as in BatchNorm.
        """
        for batch, *slices in groups:
            with preserve_members(self._members, self._module):  # once, so that the user's own generators advance
                whole, again = self._compute(batch, 0), self._compute(batch, 1)
            if self._relates_samples or not (whole.is_comparable and _has_mean_gradient(whole, [again])):
                return None
            parts = list(map(self.run, slices))
            if not all(_has_mean_gradient(whole, parts[first : first + 2]) for first in range(0, len(parts), 2)):
                return False
        return True

    def switch_to_training(self, batch: Batch, whole: _BatchLoss) -> bool:
        """Switch to training mode and return True if the outputs differ in form there, as with an auxiliary head."""
        self._mode = training_mode
        with suppress(Exception):  # BatchNorm may need more samples
            if digest_rows(self.run(batch).rows) != digest_rows(whole.rows):
                return True
        self._mode = eval_mode
        return False

    def returns_gathered_rows(self, batch: Batch, whole: _BatchLoss) -> bool:
        """Return whether the model outputs gathered rows: its output grows if `nnlo.gather` doubles each row."""
        with preserve_members(self._members, self._module):
            return self._compute(batch, 0, doubles=True).output_bytes > whole.output_bytes

    def join(self, batch: Batch, whole: _BatchLoss, noise: float) -> LossFindings:
        """Simulate two workers that gather their outputs for the loss, and compare with the unsplit loss `whole`."""
        outcomes = []
        with suppress(Exception):  # the model may need more samples
            parts = [take_samples(batch, rows) for rows in _cut_rows(batch.samples)] if _can_cut(batch) else []
            outcomes = list(map(self.run, parts))
        is_mean = _is_mean(whole, noise, outcomes)
        batches, pair = (parts[:2], outcomes[:2]) if outcomes else ([batch, batch], [whole, whole])
        joining = Joining([outcome.outlines for outcome in pair])
        all_rows, *rows = (joining.pack(outcome.outlines, outcome.rows) for outcome in (whole, *pair))
        if outcomes:
            can_join = _add_up_to(all_rows, *rows)
        else:  # a batch that cannot be cut has to show a row for each sample
            can_join = all(len(tensor) == batch.samples for tensor in all_rows[: len(all_rows) - joining.columns])
        if not (all_rows and can_join):
            shapes = describe_shapes(whole.rows)
            obstacle = f"the tensors of {batch.samples} samples cannot be joined by rows: {shapes}"
            return LossFindings(is_mean, "; ".join([obstacle, *joining.doubts[:1]]))
        weights = [outcome.weight for outcome in pair]
        joined = [self.run(part, Parts(rows, own, weights, joining, [True, True])) for own, part in enumerate(batches)]
        if failure := joined[0].failure or joined[1].failure:
            return LossFindings(is_mean, f"it fails on joined rows ({failure})")
        if not outcomes:
            return LossFindings()
        if _differs(whole.value, joined, noise):
            return LossFindings(is_mean, "joined rows do not give the loss of the whole batch")
        if _differs(joined[0].value, joined[1:]):  # harmless, unless chance has blurred the comparison above
            is_sharp = is_mean is False or (noise <= whole.rounding and not self._resumes_old_run)
            return LossFindings(is_mean, doubt="" if is_sharp else "it reads more than the outputs and labels")
        # No noise of the model enters this comparison. A part whose loss fails, or is NaN, does not pass it.
        return LossFindings(abs(_average(pair) - joined[0].value) <= joined[0].rounding and is_mean is not False)

    def run(self, batch: Batch, parts: Parts | None = None) -> _BatchLoss:
        """Run the step on `batch` without side effects; with `parts`, the loss gets all workers' joined outputs."""
        with preserve_members(self._members, self._module):
            return self._compute(batch, 0, parts)

    def _compute(self, batch: Batch, seed: int, parts: Parts | None = None, doubles: bool = False) -> _BatchLoss:
        module = self._module
        with isolated_rng(seed), preserve_state(module), self._mode(module):
            buffers = _checksum_statistics(module)
            with GatherCalls(doubles * batch.samples) as in_step:
                result = run_step(module, *batch_on_device(batch, module), self._loss)._replace(**self._fixed)
            inputs = {} if result.loss is not None else get_loss_inputs(result)
            part = Part([Piece(inputs, [batch.samples], self._lists)])
            rows = [tensor.detach().to("cpu", copy=True) for tensor in part.tensors]
            failure = ""
            try:
                with GatherCalls() as in_loss, isolated_rng(seed):
                    joined = join_result(self._loss, result, batch.samples, parts) if parts else result
                    loss = self._loss.of(joined).detach()
            except Exception as error:
                loss = torch.tensor(math.nan, device="cpu")
                failure = describe_error(error)
            gradient = sample_gradient(self._loss.of(result), module) if self._differentiates else []
            is_comparable = buffers == _checksum_statistics(module) and not in_step.count
        value = float(loss.cpu())
        tensors = [loss, *module.parameters(), *list_arrays(result.output)]
        dtypes = {tensor.dtype for tensor in tensors if torch.is_tensor(tensor) and tensor.is_floating_point()}
        epsilon = max(torch.finfo(dtype).eps for dtype in dtypes)
        tolerance = max(4 * epsilon, _CPU_TOLERANCE if loss.is_cpu else _DEVICE_TOLERANCE)
        weight = batch.samples if result.weight is None else result.weight
        output_bytes = sum(tensor.nbytes for tensor in list_rows(result.output))
        rounding = tolerance * abs(value) + _ABSOLUTE_TOLERANCE
        gathers = in_step.count > 0, in_loss.count > 0
        return _BatchLoss(
            value,
            weight,
            rounding,
            rows,
            part.outlines,
            output_bytes,
            failure,
            is_comparable,
            *gathers,
            tolerance,
            gradient,
        )


def _can_cut(batch: Batch) -> bool:
    return batch.samples > 1 and has_sample_rows(batch)


def _is_plain(batch: Batch) -> bool:
    return _can_cut(batch) and all(map(np.isscalar, list_non_tensors([batch.x, batch.y])))


def _cut_rows(size: int) -> list[slice]:
    """Return pairs of slices that cut `size` samples in two: at the half, and from 6 samples first at a third."""
    cuts = [size // 3, size // 2] if size >= 6 else [size // 2]  # halves may have equal numbers of masked labels
    return [rows for cut in cuts for rows in (slice(cut), slice(cut, size))]


def _add_up_to(whole: list[Tensor], first: list[Tensor], second: list[Tensor]) -> bool:
    """Return whether the tensors of two slices, `first` and `second`, concatenate to the shapes of `whole`."""
    if len(set(map(digest_rows, (whole, first, second)))) > 1:
        return False
    return all(len(one) + len(other) == len(both) for one, other, both in zip(first, second, whole, strict=True))


def _is_mean(whole: _BatchLoss, noise: float, parts: Sequence[_BatchLoss]) -> bool | None:
    """Return whether the loss `whole` is the weighted mean of each consecutive pair in `parts`; None if unknown."""
    if math.isnan(noise) or not parts or any(part.failure for part in parts):
        return None
    return not any(_differs(whole.value, parts[first : first + 2], noise) for first in range(0, len(parts), 2))


def _has_mean_gradient(whole: _BatchLoss, parts: Sequence[_BatchLoss]) -> bool:
    gradients = [part.gradient for part in parts]
    return is_mean_gradient(whole.gradient, gradients, [part.weight for part in parts], whole.tolerance)


def _differs(value: float, parts: Sequence[_BatchLoss], noise: float = 0.0) -> bool:
    """Return whether the loss `value` differs from the weighted mean of `parts` by more than noise and rounding."""
    return abs(_average(parts) - value) > noise + max(part.rounding for part in parts)


def _average(parts: Sequence[_BatchLoss]) -> float:
    return sum(part.value * part.weight for part in parts) / (sum(part.weight for part in parts) or math.nan)


def _can_restore(members: Sequence[Member], module: nn.Module) -> bool:
    registered = set(map(id, named_tensors(module).values()))
    large = [member.value for member in members if is_large(member.value)]
    is_saved = all(id(value) in registered or isinstance(value, nn.Parameter) for value in large)
    return is_saved and not has_iterator(members)


def _always_uses_batch_statistics(layer: nn.Module) -> bool:
    kinds = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
    return isinstance(layer, kinds) and not layer.track_running_stats


def _read_batch(data: TrainingDataPlan, dtype: torch.dtype) -> Batch:
    """Return a first training batch. Files are read again, since the plan's sample is too small to show masking."""
    assert data.sample is not None
    source = data.source
    if source is None or source.data.whole_files:
        return data.sample.to_batch(dtype)
    rows = min(source.data.batch_size, source.index.samples, _MOST_SAMPLES)
    with isolated_rng(0):
        return ProbeBatch(*source.index.read(source.data, 0, rows)).to_batch(dtype)


def _checksum_statistics(module: nn.Module) -> list[int]:
    return [compute_checksum(buffer) for buffer in module.buffers() if buffer.is_floating_point()]
