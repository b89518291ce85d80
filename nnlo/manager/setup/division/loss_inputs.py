"""Finds out what no comparison of a batch with its parts shows about the outputs and labels that a loss gets.

That is whether the user's code has gathered them already, and how `collate_fn` makes the labels of other batches.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import nn

from nnlo.data.base import split_batch
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.loader import Batch, make_batch
from nnlo.data.plan import ProbeBatch
from nnlo.io_errors import suppress_unless_io_error
from nnlo.manager.data_probe import has_sample_rows
from nnlo.manager.setup.probe import list_trial_batches
from nnlo.model.checks import run_step
from nnlo.model.global_batch.step_group import GatherCalls
from nnlo.model.global_batch.token_padding import find_padded_side
from nnlo.model.inputs import split_labels
from nnlo.model.inspect.reachable import find_iterator
from nnlo.model.inspect.state import SavedState
from nnlo.model.inspect.step_state import get_step_state
from nnlo.model.replica import batch_on_device
from nnlo.model.step.modes import in_mode
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.gather.joining import Joining
from nnlo.tensors.gather.parts import ListMemory, Part, Piece
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.rows import list_rows
from nnlo.tensors.structure import is_array, list_arrays, list_non_tensors, map_tensors
from nnlo.training.plan.job_plan import JobPlan

_HALVED_SAMPLES = 4
_PADDED_SAMPLES = 8


@dataclass(frozen=True)
class LossFindings:
    """Whether a loss needs the global batch, and can be given it.

    A "part" is one worker's slice of the batch. The fields are plain values, so that the ranks can exchange them.

    Attributes:
        is_no_mean: Whether the loss of a batch is known not to be the weighted mean over its parts.
        obstacle: Why the loss cannot be computed from the joined rows of the parts; empty if it can.
        doubt: What counts as an obstacle unless the trial shows that the rows can be joined.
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


def gathers_itself(job: JobPlan, state: SavedState, sample: ProbeBatch) -> bool:
    """For a program that calls `nnlo.gather`, return whether its loss does, or its model returns gathered rows."""
    module = state.module
    if find_iterator(get_step_state(module).list_members()):
        return True
    loss = job.loss.with_step(replace(job.loss.step, defers_loss=True, micro_batching=None))

    def count_rows(batch: Batch, doubles: bool) -> tuple[int, int]:
        """Return the elements of the output, which grow with gathered rows, and the calls of the loss."""
        with isolated_rng(0), state.undoing(locks_arrays=True), in_mode(module, training=True):
            with GatherCalls(doubles * batch.samples):
                result = run_step(module, *batch_on_device(batch, module), loss)
            with GatherCalls() as in_loss, suppress(Exception):  # it may need more samples
                loss.of(result)
            return sum(tensor.numel() for tensor in list_rows(result.output)), in_loss.count

    for batch in list_trial_batches(sample, module):
        with suppress(Exception):
            elements, calls = count_rows(batch, doubles=False)
            return calls > 0 or count_rows(batch, doubles=True)[0] > elements
    return True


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
            return replace(findings, obstacle=obstacle, needs_whole_collation=has_sample_rows(batches[0]))
    if ignored_label is not None:
        with suppress_unless_io_error("--train-data"):
            batches = _collate(job, module, _PADDED_SAMPLES, lambda size: [slice(row, row + 1) for row in range(size)])
            if batches:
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


def _cut_in_two(size: int) -> list[slice]:
    """Cut `size` samples at a third, or at the half if a third would be a single sample."""
    cut = size // 3 if size >= 6 else size // 2
    return [slice(cut), slice(cut, size)]
