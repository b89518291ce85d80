"""Cuts a worker's batch into micro-batches."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from nnlo.data.datasets.layout import BatchLayout
from nnlo.errors import OptionsError


@dataclass
class CollatedMicroBatches:
    """Stands for a batch whose micro-batches were collated one by one, by the user's `collate_fn`.

    Attributes:
        batches: Each in the form that the whole batch would have.
        rows: The rows of each, which are fewer if it lacks samples; None for the rows of `cut_micro_batches`.
        fallback: The same samples in another form, for a step that fails on these.
    """

    batches: list[Any]
    rows: list[slice] | None = None
    fallback: CollatedMicroBatches | None = None


def cut_micro_batches(samples: int, most: int) -> list[slice]:
    """The rows of each micro-batch: `most` each, and then the rest. That gets a second sample if it would have one.

    Any consecutive micro-batches of the result are cut alike when they are cut by themselves.
    """
    starts = list(range(0, samples, most))
    if most > 2 and len(starts) > 1 and starts[-1] == samples - 1:
        starts[-1] -= 1
    return [slice(start, stop) for start, stop in pairwise([*starts, samples])]


def take_micro_batches(batch: Any, samples: int, most: int, layout: BatchLayout) -> list[tuple[Any, slice]]:
    """The micro-batches of a batch, each with its rows. Raises OptionsError if the batch cannot be cut."""
    cut = cut_micro_batches(samples, most)
    if isinstance(batch, CollatedMicroBatches):
        return list(zip(batch.batches, batch.rows or cut, strict=True))
    return list(zip(take_rows(batch, cut, layout), cut, strict=True))


def take_rows(batch: Any, cut: list[slice], layout: BatchLayout) -> list[Any]:
    """The parts of a batch whose rows `cut` divides. Raises OptionsError if the batch cannot be cut."""
    if len(cut) == 1:
        return [batch]
    samples = cut[-1].stop
    parts = [layout.take(batch, rows, samples) for rows in cut]
    if not layout.lengths:
        raise OptionsError(
            f"--micro-batch finds no array or list of {samples} samples in a {type(batch).__name__}: give them in a "
            f"tuple, a dict or a dataclass, or {layout.way}"
        )
    return parts


def has_rows(batch: Any, samples: int, layout: BatchLayout) -> bool:
    """Whether the layout can cut a batch of so many samples."""
    try:
        layout.take(batch, slice(1), samples)
    except OptionsError:
        return False
    return samples < 2 or bool(layout.lengths)
