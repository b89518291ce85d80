"""Tells a loop that fetches its batches in groups from a loop that fetches ahead.

Both fetch several batches before their first loss. After that, a prefetcher fetches one batch at a time.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from nnlo.loop.data.queue import WATCHED_BATCHES, FetchedBatch


class Grouping(Enum):
    """The values are part of the file format."""

    UNKNOWN = "unknown"
    NONE = "none"
    LOSS_PER_BATCH = "loss per batch"
    LOSS_PER_GROUP = "loss per group"


@dataclass(eq=False)
class Groups:
    """How a loop alternates between fetches from one loader and losses.

    Attributes:
        has_stated_depth: Whether the script has given `ahead`.
        kind: The verdict.
        fetches: The batches that were fetched for training since the last loss.
        first: Until the verdict, the batches that were fetched before the first loss.
        losses: Until the verdict, the number of losses.
    """

    has_stated_depth: bool
    kind: Grouping = Grouping.UNKNOWN
    fetches: int = 0
    first: list[FetchedBatch] = field(default_factory=list)
    losses: int = 0

    @property
    def are_found(self) -> bool:
        return self.kind in (Grouping.LOSS_PER_BATCH, Grouping.LOSS_PER_GROUP)

    def note_loss(self, batch: FetchedBatch) -> None:
        """A loss belongs to this batch, which the queue is about to give up or has given up."""
        if self.kind is Grouping.UNKNOWN:
            if not self.losses:
                self.first = list(batch.queue.waiting)
                may_be_group = len(self.first) > WATCHED_BATCHES or (len(self.first) > 1 and batch is self.first[0])
            else:
                may_be_group = not self.fetches
            self.losses += 1
            if not may_be_group:
                self.kind = Grouping.NONE
        self.fetches = 0

    def decide(self) -> list[FetchedBatch]:
        """After its first losses, the loop fetches twice in a row.

        Returns:
            If the first batches were a group, its batches that no loss has taken.
        """
        taken = self.first[0].queue.taken
        if self.losses == len(self.first):
            self.kind = Grouping.LOSS_PER_BATCH
        elif taken is self.first[0] and not self.has_stated_depth:
            self.kind = Grouping.LOSS_PER_GROUP
        else:
            self.kind = Grouping.NONE
            return []
        return [batch for batch in self.first if batch is not taken]
