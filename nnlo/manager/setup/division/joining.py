"""Tries whether a loss function works on the gathered outputs and labels of a batch's parts.

Before training, each worker computes the loss of up to 32 samples in eval mode: once for all of them, and once from the
joined outputs of two slices. This calls the model about 6 times, and the user's `collate_fn` a few times. Afterwards,
nnlo restores the model, the random generators and the variables that the user's code reads, but not changes within the
items of a container that has more than 4,096.

nnlo cannot restore an iterator. If the model or the loss refers to one, nnlo tries nothing.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.data.base import split_batch
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.loader import Batch, make_batch, take_samples
from nnlo.data.plan import ProbeBatch, TrainingDataPlan
from nnlo.errors import describe_error
from nnlo.io_errors import raise_if_io_error, suppress_unless_io_error
from nnlo.manager.setup.division.joining_passes import BatchLoss, TrialPasses
from nnlo.manager.setup.non_finite import replace_spoiling_values
from nnlo.manager.setup.probe import has_sample_rows
from nnlo.model.global_batch.gathered_loss import describe_shapes
from nnlo.model.global_batch.token_padding import find_padded_side
from nnlo.model.inputs import split_labels
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.gather.joining import Joining
from nnlo.tensors.gather.parts import ListMemory, Part, Piece
from nnlo.tensors.gather.rows import Parts
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.rows import digest_rows, list_rows
from nnlo.tensors.structure import is_array, list_arrays, list_non_tensors, map_tensors
from nnlo.training.plan.job_plan import JobPlan

_MOST_SAMPLES = 32
_HALVED_SAMPLES = 4
_PADDED_SAMPLES = 8
#: A difference counts if it is this many times that between two runs on the same samples.
_NOISE_FACTOR = 1000


@dataclass(frozen=True)
class LossFindings:
    """What trying the loss on a first batch has shown: whether it needs the global batch, and can be given it.

    A "part" is one worker's slice of the batch. The fields are plain values, so that the ranks can exchange them.

    Attributes:
        is_no_mean: Whether the loss of a batch was observed not to be the weighted mean over its parts.
        obstacle: Why the loss cannot be computed from the joined rows of the parts; empty if it can.
        doubt: Why the loss of the joined rows may not be the loss of the whole batch; empty if it is.
        needs_whole_collation: Whether `collate_fn` makes labels that depend on the batch, and `collate_whole` helps.
        padded_side: Where `collate_fn` pads the labels with the ignored one, "end" or "start"; empty if not seen.
        gathers_itself: Whether the loss calls `nnlo.gather`, or the model returns gathered rows.
        input_bytes: The size of a sample.
        output_bytes: The size of the model's output for a sample.
        can_repeat: Whether `--batch all` may compute a gathered loss in two passes over micro-batches by default.
    """

    is_no_mean: bool = False
    obstacle: str = ""
    doubt: str = ""
    needs_whole_collation: bool = False
    padded_side: str = ""
    gathers_itself: bool = False
    input_bytes: float = 0
    output_bytes: float = 0
    can_repeat: bool = False

    def shrink(self, factor: float) -> LossFindings:
        """Return a copy with the byte sizes divided by `factor`, to undo the float64 of `nnlo check`."""
        return replace(self, input_bytes=self.input_bytes / factor, output_bytes=self.output_bytes / factor)


def observe_joining(passes: TrialPasses, data: TrainingDataPlan, sample: ProbeBatch | None) -> LossFindings:
    """Test whether the loss, given the concatenated outputs of a batch's slices, equals the whole batch's loss.

    That shows whether outputs can be all-gathered for it. Pass a full-size batch as `sample` if the loss fails on less.
    """
    dtype = parameter_dtype(passes.module)
    try:
        (batch,) = _make_usable(passes, [sample.to_batch(dtype) if sample else _read_batch(data, dtype)])
        batch, whole = _run_on_few(passes, batch)
        with suppress(Exception):  # BatchNorm may need more samples
            in_training = replace(passes, trains=True).run(batch)
            if digest_rows(in_training.rows) != digest_rows(whole.rows):  # as with an auxiliary head
                passes = replace(passes, trains=True)
                whole = in_training
        # The model returns gathered rows if its output grows once `nnlo.gather` doubles each row.
        is_gathered = whole.gathers_in_step and passes.run(batch, doubles=True).output_bytes > whole.output_bytes
        return replace(
            _join(passes, batch, whole),
            gathers_itself=whole.gathers_in_loss or is_gathered,
            input_bytes=sum(array.nbytes for array in list_arrays([batch.x, batch.y])) / batch.samples,
            output_bytes=whole.output_bytes / batch.samples,
        )
    except Exception as error:
        raise_if_io_error("--train-data", error)
        return LossFindings(obstacle=f"its trial fails ({describe_error(error)})")


def _make_usable(passes: TrialPasses, batches: Sequence[Batch]) -> list[Batch]:
    return replace_spoiling_values(batches, lambda batch: passes.run(batch).value)


def _run_on_few(passes: TrialPasses, batch: Batch) -> tuple[Batch, BatchLoss]:
    """Run the first 32 samples, or all if that fails; return those samples and the result."""
    if _can_cut(batch) and batch.samples > _MOST_SAMPLES:
        with suppress(Exception):
            few = take_samples(batch, slice(_MOST_SAMPLES))
            whole = passes.run(few)
            if not whole.failure:
                return few, whole
    return batch, passes.run(batch)


def _join(passes: TrialPasses, batch: Batch, whole: BatchLoss) -> LossFindings:
    """Simulate two workers that gather their outputs for the loss, and compare with the unsplit loss `whole`."""
    repeat = cache(partial(passes.repeat, batch))
    outcomes = []
    with suppress(Exception):  # the model may need more samples
        parts = [take_samples(batch, rows) for rows in _cut_in_two(batch.samples)] if _can_cut(batch) else []
        outcomes = list(map(passes.run, parts))
    batches, pair = (parts, outcomes) if outcomes else ([batch, batch], [whole, whole])
    joining = Joining([outcome.outlines for outcome in pair])
    all_rows, *rows = (joining.pack(outcome.outlines, outcome.rows) for outcome in (whole, *pair))
    if outcomes:
        can_join = _add_up_to(all_rows, *rows)
    else:  # a batch that cannot be cut has to show a row for each sample
        can_join = all(len(tensor) == batch.samples for tensor in all_rows[: len(all_rows) - joining.columns])
    if not (all_rows and can_join):
        obstacle = f"the tensors of {batch.samples} samples cannot be joined by rows: {describe_shapes(whole.rows)}"
        return LossFindings(obstacle="; ".join([obstacle, *joining.doubts[:1]]))
    weights = [outcome.weight for outcome in pair]
    joined = [passes.run(part, Parts(rows, own, weights, joining, [True, True])) for own, part in enumerate(batches)]
    if failure := joined[0].failure or joined[1].failure:
        return LossFindings(obstacle=f"it fails on joined rows ({failure})")
    if not outcomes:
        return LossFindings()
    if _differs_beyond_noise(whole, joined, repeat):
        return LossFindings(obstacle="joined rows do not give the loss of the whole batch")
    if _differs(joined[0].value, joined[1:]):  # harmless, unless chance has blurred the comparison above
        is_no_mean = _differs_beyond_noise(whole, pair, repeat)
        is_sharp = is_no_mean or _measure_noise(whole, repeat) <= whole.rounding
        return LossFindings(is_no_mean, doubt="" if is_sharp else "it reads more than the outputs and labels")
    # No noise of the model enters this comparison. A part whose loss fails, or is NaN, does not pass it.
    is_mean = abs(_average(pair) - joined[0].value) <= joined[0].rounding
    return LossFindings(not is_mean)


def observe_labels(job: JobPlan, module: nn.Module, findings: LossFindings, ignored_label: int | None) -> LossFindings:
    """Return `findings` with how `collate_fn` pads the labels, or an obstacle if they depend on the batch otherwise.

    This runs no model.
    """
    if findings.obstacle or (job.topology.workers == 1 and not job.has_teams):
        return findings
    with suppress_unless_io_error("--train-data"):  # collate_fn may need a full batch, or samples without copies
        batches = _collate(job, module, _HALVED_SAMPLES, _cut_in_two)
        if batches and _have_labels_by_part(_list_labels(module, batches[1:]), batches[1:]):
            obstacle = "collate_fn makes labels that depend on the batch"
            return replace(findings, obstacle=obstacle, needs_whole_collation=_can_cut(batches[0]))
    if ignored_label is not None:
        with suppress_unless_io_error("--train-data"):
            if batches := _collate(job, module, _PADDED_SAMPLES, _cut_into_samples):
                whole, *samples = map(list_arrays, _list_labels(module, batches[1:]))
                return replace(findings, padded_side=find_padded_side(whole, samples, ignored_label))
    return findings


def _list_labels(module: nn.Module, batches: Sequence[Batch]) -> list[Any]:
    return [split_labels(module, batch.x)[1] if batch.y is None else batch.y for batch in batches]


def _collate(job: JobPlan, module: nn.Module, most: int, cut: Callable[[int], list[slice]]) -> list[Batch]:
    """Collate up to `most` samples with the user's `collate_fn`; return that batch twice, and then its slices.

    Returns [] unless each worker's samples are collated separately by a `collate_fn` of the user's.
    """
    if job.collates_whole or not isinstance(job.data, DatasetData):
        return []
    collated = job.data.collate_parts(most, lambda size: [slice(size), slice(size), *cut(size)])
    return [make_batch(job.data, *split_batch(batch), parameter_dtype(module), size) for batch, size in collated]


def _have_labels_by_part(labels: Sequence[Any], batches: Sequence[Batch]) -> bool:
    """Return whether labels depend on the collated batch, as token counts do; `batches` is a batch and its halves."""
    memory = ListMemory()
    parts = [Part([Piece(y, [batch.samples], memory)]) for y, batch in zip(labels, batches, strict=True)]
    joining = Joining([part.outlines for part in parts[1:]])
    packed = list(map(joining.pack_own, parts))
    # With the items of both halves in its lists of samples, a half must have the numbers of the whole batch.
    fields = len(packed[1]) - joining.columns
    columns = list(map(torch.cat, zip(packed[1][fields:], packed[2][fields:], strict=True)))
    filled = [joining.fill(y, [*own[:fields], *columns]) for y, own in zip(labels[1:], packed[1:], strict=True)]
    labels = [labels[0], *filled]
    whole, *halves = (list_non_tensors(map_tensors(y, lambda t: None if list_rows(t) else t.item())) for y in labels)
    numbers = [[value for value in values if not isinstance(value, str)] for values in (whole, *halves)]
    if any(map(is_array, whole)) or numbers != [numbers[0]] * 3:
        return True
    for rows, *of_halves in zip(*packed, strict=True):
        values = torch.cat([half.flatten() for half in of_halves])
        is_padded = len(values) != rows.numel()
        if not (is_padded or torch.allclose(values.sort().values, rows.flatten().sort().values, equal_nan=True)):
            return True
    return False


def _can_cut(batch: Batch) -> bool:
    return batch.samples > 1 and has_sample_rows(batch)


def _cut_in_two(size: int) -> list[slice]:
    """Cut `size` samples at a third, or at the half if a third would be a single sample."""
    cut = size // 3 if size >= 6 else size // 2
    return [slice(cut), slice(cut, size)]


def _cut_into_samples(size: int) -> list[slice]:
    return [slice(row, row + 1) for row in range(size)]


def _add_up_to(whole: list[Tensor], first: list[Tensor], second: list[Tensor]) -> bool:
    """Return whether the tensors of two slices, `first` and `second`, concatenate to the shapes of `whole`."""
    if len(set(map(digest_rows, (whole, first, second)))) > 1:
        return False
    return all(len(one) + len(other) == len(both) for one, other, both in zip(first, second, whole, strict=True))


def _measure_noise(whole: BatchLoss, repeat: Callable[[], BatchLoss]) -> float:
    """Return how far losses may differ by chance; NaN if the samples influence each other, as in BatchNorm."""
    return _NOISE_FACTOR * abs(whole.value - repeat().value) if whole.is_comparable else math.nan


def _differs_beyond_noise(whole: BatchLoss, parts: Sequence[BatchLoss], repeat: Callable[[], BatchLoss]) -> bool:
    """As `_differs`. The noise takes a further pass, and so is measured only if there is a difference to explain."""
    return _differs(whole.value, parts) and _differs(whole.value, parts, _measure_noise(whole, repeat))


def _differs(value: float, parts: Sequence[BatchLoss], noise: float = 0.0) -> bool:
    """Return whether the loss `value` differs from the weighted mean of `parts` by more than noise and rounding."""
    return abs(_average(parts) - value) > noise + max(part.rounding for part in parts)


def _average(parts: Sequence[BatchLoss]) -> float:
    return sum(part.value * part.weight for part in parts) / (sum(part.weight for part in parts) or math.nan)


def _read_batch(data: TrainingDataPlan, dtype: torch.dtype) -> Batch:
    """Return a first training batch. Files are read again, since the plan's sample is too small to show masking."""
    assert data.sample is not None
    source = data.source
    if source is None or source.data.whole_files:
        return data.sample.to_batch(dtype)
    rows = min(source.data.batch_size, source.index.samples, _MOST_SAMPLES)
    with isolated_rng(0):
        return ProbeBatch(*source.index.read(source.data, 0, rows)).to_batch(dtype)
