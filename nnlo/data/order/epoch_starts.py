"""Remembers the state in which a user's `generate_data` began its latest epochs, so that it can begin them again."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from nnlo.data.base import Data
from nnlo.data.order.attributes import AttributeSnapshot

#: Batches are read ahead, so a checkpoint may lie in the epoch before the one that is being read, or in the next.
_KEPT_EPOCHS = 3


class EpochStarts:
    """The lists, counters and random generators of one worker's `Data` at the start of its latest epochs.

    It does nothing until `watch` is called.
    """

    def __init__(self, data: Data) -> None:
        self.data = data
        self._snapshot: AttributeSnapshot | None = None
        self._generators: Mapping[str, Any] = {}
        self._states: dict[int, Any] = {}
        self._next_epoch: int | None = None

    def watch(self, generators: Mapping[str, Any]) -> None:
        """Start from the present state. `generators` has a `GeneratorState` for each that the object holds."""
        self._snapshot = AttributeSnapshot(self.data)
        self._generators = generators

    def begin(self, epoch: int) -> None:
        """A pass begins. If it does not follow the last one, as after a resume, restore the state that it had."""
        if self._snapshot and epoch != self._next_epoch and epoch in self._states:
            state = self._states[epoch]
            self._snapshot.repeat(state["attributes"])
            for path, (kind, saved) in state["generators"].items():
                if path in self._generators and _name_kind(self._generators[path]) == kind:
                    self._generators[path].load_state_dict(saved)
        self._next_epoch = None
        self._record(epoch)

    def end(self, epoch: int) -> None:
        """A pass has come to its end."""
        self._next_epoch = epoch + 1
        self._record(epoch + 1)

    def _record(self, epoch: int) -> None:
        if self._snapshot is None:
            return
        generators = {path: (_name_kind(held), held.state_dict()) for path, held in self._generators.items()}
        kept = {number: state for number, state in self._states.items() if epoch - _KEPT_EPOCHS < number < epoch}
        # A new dict, since another thread may be writing the old one to a checkpoint.
        self._states = {**kept, epoch: {"attributes": self._snapshot.find_changes(), "generators": generators}}

    def state_dict(self) -> dict[str, Any]:
        """Empty if the passes leave nothing behind. The keys are part of the file format."""
        states = self._states
        if not any(state["attributes"] or state["generators"] for state in states.values()):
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
