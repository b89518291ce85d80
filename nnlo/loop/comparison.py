"""At the end of an epoch, the workers compare what their scripts have to keep alike: samples and weights."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.errors import TrainingError
from nnlo.loop.data.contents import find_differences
from nnlo.loop.data.passes import Pass
from nnlo.loop.meetings import Meetings
from nnlo.loop.objects import LoopObjects, sum_tensors
from nnlo.storage.checkpoint.serialize import Tree

#: The sums of two workers' weights may differ by this share of the sum of their magnitudes, for rounding.
_TOLERANCE = 1e-5
#: The workers compare so many of the passes of an epoch.
_COMPARED_PASSES = 8


class Comparison:
    """Describes this worker's epoch, and checks the descriptions of all workers."""

    def __init__(self, objects: LoopObjects, meetings: Meetings) -> None:
        self._objects = objects
        self._meetings = meetings
        self._orders: dict[Pass, list[float]] = {}

    def begin_epoch(self) -> None:
        self._orders = {}

    def note_pass(self, one: Pass) -> None:
        """The script begins to train on a pass."""
        if len(self._orders) < _COMPARED_PASSES:
            self._orders[one] = one.deal.describe_order()
            one.note_contents()

    def describe(self, with_weights: bool) -> Tree:
        passes = {
            f"{one.source.key}: {one.number}": {"the order": order} | one.list_steady_contents()
            for one, order in self._orders.items()
        }
        attached = self._objects.list_attached()
        return {
            "passes": passes,
            "weights": self._objects.sum_weights() if with_weights else [],
            "attached": dict(zip(attached, sum_tensors(attached.values()), strict=True)),
        }

    def warn_of_differences(self, descriptions: Sequence[Tree]) -> None:
        first = descriptions[0]
        for other in descriptions[1:]:
            for key, contents in other["passes"].items():
                for name in find_differences(contents, first["passes"].get(key, {}))[:1]:
                    self._meetings.warn(
                        f"a prepared loader has other samples or another order on each worker ({name} differs), so "
                        "dealing its batches out loses samples: make, split and shuffle them alike on all workers, as "
                        "random.Random(epoch).shuffle(data) does; if each worker has data of its own, do not prepare "
                        "the loader"
                    )
            for name in find_differences(first["attached"], other["attached"])[:1]:
                self._meetings.warn(
                    f"'{name}' differs between the workers, since tensors that are attached to parameters are not "
                    "exchanged: if training depends on it, register it as a buffer, or change it alike on all workers "
                    "in --mode allreduce"
                )

    def check_weights(self, descriptions: Sequence[Tree]) -> None:
        """Raises TrainingError if the workers differ in the sums of a parameter."""
        trained = self._objects.list_replicated()
        for worker, description in enumerate(descriptions):
            rows = zip(trained, descriptions[0]["weights"], description["weights"], strict=False)
            for parameter, (first, magnitude), (other, _) in rows:
                if abs(other - first) > _TOLERANCE * magnitude:
                    raise TrainingError(
                        f"workers 0 and {worker} have different weights, first in {self._objects.name(parameter)}: in "
                        "--mode allreduce, change weights, gradients and learning rates alike on all workers, which "
                        "draw different random numbers unless these go through run.broadcast(); initialise layers "
                        "from data before run.prepare(); or, if a layer changes its own weights, choose --mode local"
                    )
