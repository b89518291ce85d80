"""Keeps the weights that a custom loop has validated, so that its best weights are those that were scored.

Rank 0 compares scores only at the end of an epoch, when it has the mean over the workers. A loop that validates first
has trained on by then. So the first worker copies its weights to the host when it logs a score that `save_best` or
`restore_best_weights` follows, and rank 0 gets that copy with the score.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from nnlo.storage.serialize import Tree

#: A place within an epoch: the micro-steps so far, and whether their gradients still await the optimizer's step.
Place = tuple[int, bool]
START_OF_EPOCH: Place = (0, False)


class Score(NamedTuple):
    """The latest log of a `val_` metric: its place, None if it is from a checkpoint; and any copy of the weights."""

    place: Place | None
    weights: Tree | None


@dataclass(eq=False)
class Scores:
    """The validations of the current epoch on one worker.

    Attributes:
        followed: The metrics by which the best weights are chosen; empty until the training is set up.
        latest: The latest log of each `val_` metric.
        for_rank_zero: While an epoch ends, the copies by their metric. The callbacks that keep weights read them here.
    """

    followed: set[str] = field(default_factory=set)
    latest: dict[str, Score] = field(default_factory=dict)
    for_rank_zero: dict[str, Tree] = field(default_factory=dict)

    def follow(self, name: str) -> dict[str, Tree]:
        """Copy the weights whenever the metric `name` is logged. Returns `for_rank_zero`."""
        self.followed.add(name)
        return self.for_rank_zero

    def note(self, name: str, place: Place, copy_weights: Callable[[], Tree] | None) -> None:
        """Record a log of the metric `name`. A validation that logs each of its batches copies the weights once."""
        earlier = self.latest.pop(name, None)
        weights = earlier.weights if earlier and earlier.place == place else None
        if weights is None and copy_weights and name in self.followed:
            del earlier  # to free its copy first
            weights = copy_weights()
        self.latest[name] = Score(place, weights)

    def end_epoch(self, logged: Collection[str], place: Place) -> list[str]:
        """Hand the copies of the `logged` metrics to rank 0; return those after which the script has trained on."""
        scores = {name: score for name, score in self.latest.items() if name in logged}
        self.latest = {}
        self.for_rank_zero.update({name: score.weights for name, score in scores.items() if score.weights})
        return [name for name, score in scores.items() if score.place != place]

    def state_dict(self) -> Tree:
        """Return the entry "scored_weights" for a checkpoint within an epoch, if there are any copies."""
        copies = {name: score.weights for name, score in self.latest.items() if score.weights}
        return {"scored_weights": copies} if copies else {}

    def load_state_dict(self, state: Tree) -> None:
        self.latest = {name: Score(None, weights) for name, weights in state.get("scored_weights", {}).items()}
