"""Saves and restores the state of a loader that has `state_dict` and `load_state_dict`, such as torchdata's.

The state is taken between two passes, and a resumed run skips the finished batches of its epoch. A state from within a
pass would include the batches that were read ahead, and could not begin the epoch anew for another number of workers.
"""

from __future__ import annotations

from itertools import islice
from typing import Any

from nnlo.data.base import Data
from nnlo.data.datasets.batches import find_batch_source
from nnlo.io_errors import suppress_unless_io_error
from nnlo.runtime.rng import isolated_rng
from nnlo.storage.serialize import Tree, deserialize, load_object_state, serialize

_SUBJECT = "the state of the training loader"


class LoaderState:
    """The state of a user's loader between its passes.

    A loader whose state cannot be saved or loaded still trains. `ReplayCheck` warns if its order then differs.

    Attributes:
        first: The state when this object was created; None if no checkpoint can hold that state.
    """

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self.first = self.save()

    @classmethod
    def find(cls, data: Data) -> LoaderState | None:
        """The state of the loader that `data` iterates over; None if there is no loader with both methods."""
        loader = find_batch_source(data)
        return cls(loader) if hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict") else None

    def save(self) -> Tree:
        """A copy of the present state; None if no checkpoint can hold the state."""
        with suppress_unless_io_error(_SUBJECT), isolated_rng(0):
            return deserialize(serialize(self._loader.state_dict()), _SUBJECT)
        return None

    def restore(self, saved: Tree) -> None:
        """Give the loader a state from the end of a pass, so that its next pass is the one that followed."""
        # Some datasets begin every later pass at a loaded position, so a state is not loaded without need.
        if serialize(saved) == serialize(self.first):
            return
        with isolated_rng(0):
            with suppress_unless_io_error(_SUBJECT):
                self._load(saved)
                return
            if self.first is not None:  # the saved state does not fit, as with another `num_workers`
                self._load(self.first)

    def _load(self, state: Tree) -> None:
        """Load a state from the end of a pass. Some loaders then begin a new pass, and others first end the old one."""
        load_object_state(self._loader, state)
        begins_new_pass = bool(list(islice(self._loader, 1)))
        if begins_new_pass:
            load_object_state(self._loader, state)
            # torchdata applies a state at its next use, which would undo the restoring of its generator.
            self._loader.state_dict()
