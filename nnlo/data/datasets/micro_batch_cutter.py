"""How a job with `micro_batch` cuts the batches of its data."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any

from nnlo.data.datasets.layout import BatchLayout, describe_batch, fits
from nnlo.data.datasets.micro_batches import CollatedMicroBatches, take_micro_batches
from nnlo.data.loader import adopt_batch, join_sides
from nnlo.tensors.structure import count_samples, is_array

_WAY = "let nnlo collate each micro-batch, which takes single samples by their indices, and no --collate-whole"


@dataclass(frozen=True)
class MicroBatchCutter:
    """The `MicroBatching` of a job.

    Attributes:
        most: The option `micro_batch`.
        stacks: Whether a list of arrays in a batch is known to hold fields, and not samples.
        run_merged: Runs a step on micro-batches, and merges the results.
        needs_whole: Whether a loss needs the outputs of a whole batch, or that is not known yet.
    """

    most: int
    stacks: bool
    run_merged: Callable[..., Any]
    needs_whole: bool = True
    _layouts: dict[Hashable, BatchLayout] = field(default_factory=dict, compare=False, repr=False)

    def list_first_rows(self, x: Any) -> list[int]:
        """See `MicroBatching.list_first_rows`."""
        return [rows.start for rows in x.rows or ()] if isinstance(x, CollatedMicroBatches) else []

    def cut_fallback(self, x: Any, samples: int | None) -> list[tuple[Any, Any, int]]:
        """See `MicroBatching.cut_fallback`."""
        has_fallback = isinstance(x, CollatedMicroBatches) and x.fallback is not None
        return self.cut(x.fallback, None, samples) if has_fallback else []

    def cut(self, x: Any, y: Any, samples: int | None) -> list[tuple[Any, Any, int]]:
        """See `MicroBatching.cut`."""
        if samples is not None and samples <= self.most and not isinstance(x, CollatedMicroBatches):
            return [(x, y, samples)]
        batch = join_sides(x, y)
        layout = self._layouts.setdefault(describe_batch(batch), BatchLayout(_WAY, self.stacks))
        if samples is None:  # the set-up's sample, which is short already if it cannot be cut
            has_rows = (is_array(y) and y.ndim) or (y is not None and count_samples(batch) == 1)
            if has_rows and count_samples(batch) <= self.most:  # so few rows may not show the layout
                return [(x, y, count_samples(batch))]
            samples = layout.count(batch, count_samples(batch))
            if not fits(batch, samples):
                return [(x, y, samples)]
        has_sides = y is not None
        parts = []
        for part, rows in take_micro_batches(batch, samples, self.most, layout):
            size = rows.stop - rows.start
            if isinstance(x, CollatedMicroBatches):
                adopted = adopt_batch(part, size)
                parts.append((adopted.x, adopted.y, size))
            else:
                parts.append((part[0], part[1], size) if has_sides else (part, None, size))
        return parts
