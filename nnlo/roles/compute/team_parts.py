"""Takes a rank's part of each batch of its team, by the code that cuts split batches.

Every rank of a team reads the whole batch. Most batches have a row for each sample, and a `BatchLayout` cuts them or
refuses them. The user's `collate_fn` may return anything else, such as the hits of all events, or sequences with the
time first. So the loader of a map-style dataset collates the parts too, and hands them over as `CollatedMicroBatches`.
They are rows of the whole batch, or else are collated apart. If their sizes do not add up, the leader gets it all.
"""

from __future__ import annotations

from dataclasses import replace

from nnlo.data.base import Data
from nnlo.data.cut import TeamCut
from nnlo.data.datasets.layout import BatchLayout, make_team_layout
from nnlo.data.datasets.micro_batches import CollatedMicroBatches
from nnlo.data.datasets.wrappers import has_lists_of_fields
from nnlo.data.loader import EMPTY_PART, Batch, adopt_batch, take_samples
from nnlo.errors import OptionsError


class TeamParts:
    """Cuts the batches of the training data for one rank of a team.

    Args:
        data: The training data.
        cut: How the team divides a batch.
        rank: This rank's place in the team.
        has_micro_batches: Whether the step takes micro-batches.
        warns: Whether this rank logs the warnings.
    """

    def __init__(self, data: Data, cut: TeamCut, rank: int, has_micro_batches: bool, warns: bool) -> None:
        self._cut = cut
        self._rank = rank
        self._has_micro_batches = has_micro_batches
        self._are_ready_made = data.makes_batches
        self._pair_layout = make_team_layout(stacks=True, warns=warns)
        self._other_layout = make_team_layout(has_lists_of_fields(data), warns)

    def recount(self, batch: Batch) -> Batch:
        """The batch with the number of samples by which it is cut. The loader of a stream has only estimated it."""
        if batch.y is not None or not self._are_ready_made:
            return batch
        samples = self._other_layout.count(batch.x, batch.samples)
        return batch if samples == batch.samples else replace(batch, samples=samples)

    def take(self, batch: Batch) -> Batch:
        """This rank's part of a batch, which may be empty. Raises OptionsError if the batch cannot be cut."""
        batch = self.recount(batch)
        drawn = batch.samples + batch.missing
        rows = self._cut.divide(drawn)[self._rank]
        if rows.start == rows.stop or not batch.samples:
            return EMPTY_PART
        if isinstance(batch.x, CollatedMicroBatches):
            return self._take_collated(batch.x, rows)
        if rows == slice(0, drawn):
            return batch
        layout = self._other_layout if batch.y is None else self._pair_layout
        part = take_samples(batch, rows, layout)
        _require_rows(layout, batch)
        return part

    def _take_collated(self, collated: CollatedMicroBatches, rows: slice) -> Batch:
        own = collated.take(rows)
        samples = sum(piece.stop - piece.start for piece in own.rows or ())
        if not samples:
            return EMPTY_PART
        if self._has_micro_batches:
            return Batch(own, None, samples)
        return adopt_batch(own.batches[0], samples)


def _require_rows(layout: BatchLayout, batch: Batch) -> None:
    """Raises OptionsError if the layout has found nothing to cut, so that every rank would take the whole batch."""
    if not layout.lengths:
        raise OptionsError(
            f"--n-processes finds no array or list of {batch.samples} samples in a {type(batch.x).__name__}: give them "
            f"in a tuple, a dict or a dataclass, or {layout.way}"
        )
