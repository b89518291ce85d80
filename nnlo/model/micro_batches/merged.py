"""The result of a step on a whole batch from those on its micro-batches, for validation and the set-up's trials."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.logs import warn_once
from nnlo.model.batch_step import StepResult
from nnlo.model.micro_batches.accumulation import average
from nnlo.model.micro_batches.passes import MicroBatch, MicroBatchPass
from nnlo.model.micro_batches.state import ModelState
from nnlo.runtime.rng import RngState
from nnlo.tensors.gather.joining import Joining
from nnlo.tensors.gather.parts import ListMemory, Part, Piece
from nnlo.tensors.named import named_buffers
from nnlo.tensors.rows import digest_rows
from nnlo.tensors.structure import list_held_tensors, map_tensors


def run_merged(
    step: Callable[[Any, Any], StepResult], module: nn.Module, parts: Sequence[tuple[Any, Any, int]], lists: ListMemory
) -> StepResult:
    """Run the step on micro-batches, each (x, y, samples), and merge the results. Only the last keeps its graph.

    `lists` has what is known of the gathered lists of earlier batches.
    """
    micro_batches = number_micro_batches([((x, y), samples) for x, y, samples in parts], 0)
    state = ModelState(lambda: [module] if module.training else [], named_buffers)
    results: list[StepResult] = []
    current = MicroBatchPass(lambda sides: step(*sides), micro_batches, state, lists, trains=False)
    with RngState(), closing(current):
        current.start()
        for micro_batch, result in current.results():
            results.append(result if micro_batch is current.last else map_tensors(result, Tensor.detach))
            del result
    return _merge(results, [samples for _, _, samples in parts], current.has_gathered, lists.stacks)


def number_micro_batches(parts: Sequence[tuple[Any, int]], first_row: int) -> list[MicroBatch]:
    """Give micro-batches, each with its size, their places in a batch."""
    micro_batches = []
    for batch, samples in parts:
        micro_batches.append(MicroBatch(batch, samples, first_row))
        first_row += samples
    return micro_batches


def _merge(results: list[StepResult], sizes: list[int], has_gathered: bool, stacks: bool) -> StepResult:
    last = results[-1]
    label_lists = ListMemory(stacks)
    for result, size in zip(results, sizes, strict=True):
        label_lists.note_batch(result.labels, size)
    weights = [
        size if has_gathered or result.weight is None else result.weight
        for result, size in zip(results, sizes, strict=True)
    ]
    mean = partial(average, weights=weights)
    join = partial(join_rows, sizes=sizes, has_gathered=has_gathered, warns=last.criterion is None)  # Keras has fields
    criterion = last.criterion and last.criterion._replace(
        arguments=join([result.criterion and result.criterion.arguments for result in results])
    )
    states = [result.state for result in results if result.state is not None]
    return StepResult(
        output=join([result.output for result in results]),
        labels=join([result.labels for result in results], memory=label_lists),
        loss=mean([result.loss for result in results]),
        weight=last.weight if has_gathered or last.weight is None else sum(weights),
        numbers={name: mean([result.numbers[name] for result in results]) for name in last.numbers},
        penalty=average([result.penalty for result in results], sizes),
        state=torch.stack(states).sum(0) if states else None,
        criterion=criterion,
        has_several_means=last.has_several_means,
        counted=None if last.counted is None else sum(result.counted or 0 for result in results),
    )


def join_rows(
    values: Sequence[Any],
    sizes: Sequence[int],
    has_gathered: bool,
    warns: bool = True,
    memory: ListMemory | None = None,
) -> Any:
    """Join structures as a gather does, and average their scalars. What comes from gathered rows is kept once."""
    memory = memory or ListMemory()
    parts = [Part([Piece(value, [size], memory)]) for value, size in zip(values, sizes, strict=True)]
    joining = Joining([part.outlines for part in parts])
    for doubt in joining.doubts if warns else ():
        warn_once(doubt)
    rows = list(map(joining.pack_own, parts))
    if len(set(map(digest_rows, rows))) > 1:
        raise OptionsError(
            "--micro-batch: the outputs or labels of the micro-batches differ in more than their first axis, and "
            "cannot be joined: put the samples first, or let a step return only its loss"
        )
    fields = len(rows[0]) - joining.columns
    joined = [
        tensors[-1] if has_gathered and number < fields and _is_gathered(tensors, sizes) else torch.cat(tensors)
        for number, tensors in enumerate(zip(*rows, strict=True))
    ]
    values = list(map(joining.drop_items, values))
    scalars = [filter(_is_scalar, list_held_tensors(value)) for value in values]
    means = (average(alike, sizes) for alike in zip(*scalars, strict=True))
    averaged = map_tensors(values[-1], lambda tensor: next(means) if _is_scalar(tensor) else tensor)
    return joining.fill(averaged, joined)


def _is_gathered(parts: Sequence[Tensor], sizes: Sequence[int]) -> bool:
    """Whether all micro-batches have given the same tensor, and not each the rows of its own samples."""
    last = parts[-1]
    if list(map(len, parts)) == list(sizes) or any(part.shape != last.shape for part in parts):
        return False
    return all(torch.allclose(part, last, equal_nan=True) for part in parts[:-1])


def _is_scalar(tensor: Tensor) -> bool:
    return not tensor.dim() and tensor.is_floating_point()
