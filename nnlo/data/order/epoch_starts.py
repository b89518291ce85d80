"""Remembers the state in which a user's stream of batches began its latest epochs, so that it can begin them again."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Protocol

from nnlo.data.base import Data

#: Batches are read ahead, so a checkpoint may lie in the epoch before the one that is being read, or in the next.
_KEPT_EPOCHS = 3


class StateBetweenPasses(Protocol):
    """Saves the state that a user's loader has between two passes. A state that cannot be saved is None."""

    first: Any

    def save(self) -> Any: ...

    def restore(self, saved: Any) -> None: ...


class EpochStarts:
    """The state of one worker's `Data` at the start of its latest epochs.

    The state has the order of the file names, the random generators, and the `state_dict` of a loader.
    Other attributes belong to the user, and so does a list that the generator assigns to `file_names`: nnlo cannot know
    what else has to stay in step with them. Create this object before the first pass; it records once it has
    `generators`.

    Attributes:
        generators: A `GeneratorState` for each random generator that the `Data` holds.
        loader: A loader whose state is recorded too. Its `first` state stands for the start of the first epoch.
        oldest_resumed: The earliest epoch in which any worker that shares these batches resumes.
    """

    def __init__(self, data: Data) -> None:
        self.data = data
        self._names = data.file_names  # the list that the generator may shuffle in place
        self._listed = list(self._names)
        self.generators: Mapping[str, Any] | None = None
        self.loader: StateBetweenPasses | None = None
        self._states: dict[int, Any] = {}
        self._next_epoch: int | None = None
        self.oldest_resumed: int | None = None

    def take_missed_epochs(self, epoch: int) -> range:
        """The passes to make before a resumed worker's first pass, which is that of `epoch`; later, none.

        Each pass may shuffle the user's attributes. These stay alike only if all workers make the same passes.
        """
        oldest = self.oldest_resumed
        self.oldest_resumed = None
        return range(epoch if oldest is None else oldest, epoch)

    def begin(self, epoch: int) -> None:
        """A pass begins. If it does not follow the last one, as after a resume, restore the state that it had."""
        if epoch != self._next_epoch and epoch in self._states:
            self._restore(self._states[epoch])
        self._next_epoch = None
        loader_state = self._states.get(epoch, {}).get("loader")
        if self.loader and epoch == 0 and loader_state is None:
            loader_state = self.loader.first
        self._record(epoch, loader_state)

    def end(self, epoch: int) -> None:
        """A pass has come to its end."""
        self._next_epoch = epoch + 1
        self._record(epoch + 1, self.loader.save() if self.loader else None)

    def _record(self, epoch: int, loader_state: Any) -> None:
        if self.generators is None:
            return
        generators = {path: (_name_kind(held), held.state_dict()) for path, held in self.generators.items()}
        state = {"file_order": self._find_file_order(), "generators": generators}
        if loader_state is not None:
            state["loader"] = loader_state
        kept = {number: state for number, state in self._states.items() if epoch - _KEPT_EPOCHS < number < epoch}
        # A new dict, since another thread may be writing the old one to a checkpoint.
        self._states = {**kept, epoch: state}

    def _restore(self, state: Mapping[str, Any]) -> None:
        if self.loader and "loader" in state:  # first, since loading may draw from the generators
            self.loader.restore(state["loader"])
        order = state["file_order"] or range(len(self._listed))
        if self._has_listed_names() and len(order) == len(self._listed):
            self._names[:] = [self._listed[place] for place in order]
        for path, held in (self.generators or {}).items():
            kind, saved = state["generators"].get(path, (None, None))
            if kind == _name_kind(held):
                held.load_state_dict(saved)

    def _has_listed_names(self) -> bool:
        """Whether `file_names` is still the list that nnlo has given, with the same names in any order."""
        return self.data.file_names is self._names and Counter(self._names) == Counter(self._listed)

    def _find_file_order(self) -> list[int]:
        """The place in the given list of each file name; empty unless the generator has shuffled that list."""
        if list(self._names) == self._listed or not self._has_listed_names():
            return []
        places = {name: place for place, name in enumerate(self._listed)}
        return [places[name] for name in self._names]

    def state_dict(self) -> dict[str, Any]:
        """Empty if the passes leave nothing behind. The keys are part of the file format."""
        states = self._states
        if not any(state["file_order"] or state["generators"] or "loader" in state for state in states.values()):
            return {}
        return {"workers": self.data.num_workers, "epochs": states}

    def load(self, saved: Mapping[int, Any], is_replicated: bool) -> None:
        """Take this worker's states from `saved`, which has the `state_dict` of workers by their numbers from 0.

        If all workers make the same batches, they must stay alike, so one that has no state takes another's.
        """
        if is_replicated:
            for other in saved.values():
                self._states |= other["epochs"]
        worker = self.data.worker
        if worker in saved and saved[worker]["workers"] == self.data.num_workers:
            self._states |= saved[worker]["epochs"]


def _name_kind(held: Any) -> str:
    """A state fits only a generator of the same class."""
    return type(getattr(held.generator, "bit_generator", held.generator)).__name__
