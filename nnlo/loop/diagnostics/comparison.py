"""Checks at the end of each epoch that all workers have the same data and the same weights."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.errors import TrainingError
from nnlo.loop.data.contents import find_differences
from nnlo.loop.data.iterators import LoaderIterator
from nnlo.loop.diagnostics.batches import BatchWarnings
from nnlo.loop.objects import LoopObjects
from nnlo.storage.serialize import Tree
from nnlo.tensors.flat import is_all_finite
from nnlo.tensors.sharded import local_part

#: The sums of two workers' weights may differ by this fraction of their L1 norm, for rounding.
_TOLERANCE = 1e-5
#: The workers compare at most this many of an epoch's passes.
_COMPARED_PASSES = 8
OWN_SHUFFLE = (
    "nnlo gives each worker other global random numbers, so shuffle with a generator of your own, as "
    "random.Random(epoch).shuffle(data) does"
)


class Comparison:
    """Computes checksums of this worker's data and weights, and compares them with those of the other workers."""

    def __init__(self, objects: LoopObjects, warnings: BatchWarnings) -> None:
        self._objects = objects
        self._warnings = warnings
        self._orders: dict[LoaderIterator, list[float]] = {}

    def note_pass(self, iterator: LoaderIterator) -> None:
        """Record the batch order and the dataset's fingerprint when training on a pass begins, for `describe`."""
        if len(self._orders) < _COMPARED_PASSES:
            self._orders[iterator] = iterator.shard.describe_order()
            iterator.note_contents()

    def describe(self, with_weights: bool) -> Tree:
        passes = {
            f"{iterator.source.key}: {iterator.seeds.number}": {"the order": order} | iterator.list_steady_contents()
            for iterator, order in self._orders.items()
        }
        return {"passes": passes, "weights": self._objects.sum_weights() if with_weights else []}

    def end_epoch(self, descriptions: Sequence[Tree]) -> None:
        """Warn if the workers' `describe` results differ in their data."""
        self._orders = {}
        first = descriptions[0]
        for other in descriptions[1:]:
            for key, contents in other["passes"].items():
                for name in find_differences(contents, first["passes"].get(key, {}))[:1]:
                    self._warnings.warn(
                        f"a prepared loader has other samples or another order on each worker ({name} differs), so "
                        f"sharding its batches loses samples: make and split them alike on all workers, with no "
                        f"unseeded generator; {OWN_SHUFFLE}; if each worker has data of its own, do not prepare the "
                        "loader"
                    )

    def are_weights_sound(self, descriptions: Sequence[Tree]) -> bool:
        """Return whether the workers' weights are equal, and this worker's are finite. A buffer may hold inf."""
        try:
            self.check_weights(descriptions)
        except TrainingError:
            return False
        has_nan = any(local_part(buffer).isnan().any() for buffer in self._objects.module.buffers())
        return not has_nan and all(is_all_finite(local_part(weight)) for weight in self._objects.list_optimized())

    def check_weights(self, descriptions: Sequence[Tree]) -> None:
        """Raise TrainingError if the workers' `describe` results show different weights for a parameter."""
        trained = self._objects.list_replicated()
        for worker, description in enumerate(descriptions):
            rows = zip(trained, descriptions[0]["weights"], description["weights"], strict=False)
            for parameter, (first, magnitude), (other, _) in rows:
                if abs(other - first) > _TOLERANCE * magnitude:
                    raise TrainingError(
                        f"workers 0 and {worker} have different weights, first in {self._objects.name(parameter)}: in "
                        "mode='allreduce', change weights, gradients and learning rates alike on all workers, which "
                        "draw different random numbers unless these go through run.broadcast(); initialise layers "
                        "from data before run.prepare(); or, if a layer changes its own weights, choose mode='local'"
                    )
