"""Cuts a collated batch into the rows of the micro-batches that the same `collate_fn` has made of its samples.

There are two ways to make micro-batches, and each is wrong for some programs. A loss that gets the whole batch needs
the rows of the whole collation, since only these are padded alike, and numbered through. A step that works on one
micro-batch needs that collated apart, since a table of boxes or the edges of graphs refer to its own samples.
So does a model that counts on its longest sample to fill the padding: if it fails on the rows, it gets that form.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate, pairwise
from numbers import Real
from typing import Any

from nnlo.data.datasets.layout import Alignment
from nnlo.tensors.structure import is_array, list_arrays


class WholeCollation:
    """A batch that was collated whole, beside its micro-batches, which were collated apart.

    Args:
        batches: The micro-batches, in their order.
        rows: For each, as many rows as it has samples.

    Attributes:
        has_rows: Whether the batch can be cut, since all that differs between the collations has a row for each
            sample. An axis may have that length by chance in one collation, but hardly in all of them.
    """

    def __init__(self, whole: Any, batches: Sequence[Any], rows: Sequence[slice]) -> None:
        sizes = [part.stop - part.start for part in rows]
        self._whole = whole
        self._cut = [slice(start, stop) for start, stop in pairwise([0, *accumulate(sizes)])]
        self._alignment = Alignment(whole, batches, sizes)
        self.has_rows = self._alignment.is_complete and bool(self._alignment.rows)

    def take_rows(self) -> list[Any]:
        """The rows of the whole batch that correspond to each micro-batch. The batch must have rows.

        A count, as of samples or tokens, is that of the micro-batch, just as a worker gets that of its part.
        """
        counts = {}  # by their places, the micro-batches' numbers that add up to that of the whole batch
        for place, (whole, *parts) in self._alignment.numbers.items():
            total = _read_number(whole)
            if total and math.isclose(total, sum(map(_read_number, parts)), rel_tol=1e-5):
                counts[place] = parts
        batches = []
        for number, rows in enumerate(self._cut):
            own = {place: parts[number] for place, parts in counts.items()}
            batches.append(self._alignment.take(self._whole, rows, own))
        return batches


def is_joined_from(whole: Any, parts: Sequence[Any], samples: int) -> bool:
    """Whether the parts' lengths add up to the batch's along some axis, which has room for all samples."""
    lengths = [[length for array in list_arrays(batch) for length in array.shape] for batch in (whole, *parts)]
    return not lengths[0] or any(samples <= total == sum(own) for total, *own in zip(*lengths, strict=False))


def differs_only_in_rows(whole: Any, part: Any) -> bool:
    """Whether the samples lie along the first axis, and not along the second, as in sequences with the time first."""
    shapes = [[array.shape for array in list_arrays(batch)] for batch in (whole, part)]
    return shapes[0] != shapes[1] and [shape[1:] for shape in shapes[0]] == [shape[1:] for shape in shapes[1]]


def _read_number(value: Any) -> float:
    """The value of a number or an array of one element; 0 if that is no real number."""
    number = value.item() if is_array(value) else value
    return float(number) if isinstance(number, Real) and not isinstance(number, bool) else 0.0
