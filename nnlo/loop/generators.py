"""The two states of the global random generators in a custom loop: the script's, and this worker's own."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from nnlo.model.global_batch.same_random import LOOP_NUMBERS, SameNumbers
from nnlo.runtime.accelerator import global_generators
from nnlo.runtime.rng import RNG_LOCK
from nnlo.storage.checkpoint.serialize import Tree
from nnlo.training.seeds import get_random_state, seed_everything, set_random_state

#: Holds the generators for a part outside an open pass, until its step ends: from `Run.split`, or from a prefetcher.
LOOSE_PART = "part"
#: Holds them within `Run.steps`.
STEPS = "steps"


class Generators:
    """Swaps the global generators of torch, NumPy and Python. Before and after the training, they are the script's.

    Attributes:
        follows_parts: Whether the generators are the worker's only while it holds a part of a batch, as with split
            batches. Otherwise they are the worker's throughout the training.
        same_numbers: With split batches, what `same_random` draws from during the training.
    """

    def __init__(self, follows_parts: bool = False) -> None:
        self.follows_parts = follows_parts
        self.same_numbers: SameNumbers | None = None
        self._holders: set[object] = set()
        self._script: Tree = None  # during the training, the script's state when it was last in use
        self._worker: Tree = None  # the worker's state, while the script's is in use

    @property
    def are_workers(self) -> bool:
        """Whether the worker's own state is in use."""
        return self._script is not None and self._worker is None

    def begin(self, seed: int) -> None:
        """Begin the worker's stream with a seed."""
        self._script = _save()
        seed_everything(seed)
        self._swap_if_due()
        if self.same_numbers:
            LOOP_NUMBERS.append(self.same_numbers)

    def end(self) -> None:
        """Go on with the script's state for good."""
        if self.are_workers:
            _load(self._script)
        self._script = self._worker = None
        if self.same_numbers in LOOP_NUMBERS:
            LOOP_NUMBERS.remove(self.same_numbers)

    def hold(self, holder: object) -> None:
        """Use the worker's state until `release(holder)`. The holder stands for a pass, a step or a part."""
        self._holders.add(holder)
        self._swap_if_due()

    def release(self, holder: object) -> None:
        """Undo any `hold(holder)`."""
        self._holders.discard(holder)
        self._swap_if_due()

    def release_others(self, passes: Iterable[object]) -> None:
        """Release all but these passes and `STEPS`, such as a preview whose iterator the script has kept."""
        self._holders &= {*passes, STEPS}
        self._swap_if_due()

    @contextmanager
    def use_workers(self) -> Iterator[None]:
        """A context in which the worker's state is in use."""
        holder = object()
        self.hold(holder)
        try:
            yield
        finally:
            self.release(holder)

    def note_loss(self) -> None:
        """Keep the worker's state from now on if the script trains on a batch outside its pass, as by `list(loader)`.

        Nothing shows when such a loop takes up a batch. What the forward pass has drawn from the script's state is
        dropped, since it depends on the size of the part.
        """
        if self.follows_parts and not self._holders:
            self.follows_parts = False
            if self._worker is not None:
                _load(self._worker)
                self._worker = None

    def _swap_if_due(self) -> None:
        wants_workers = bool(self._holders) or not self.follows_parts
        if self._script is None or wants_workers == self.are_workers:
            return
        with RNG_LOCK:
            if wants_workers:
                self._script = _save()
                _load(self._worker)
                self._worker = None
            else:
                self._worker = _save()
                _load(self._script)

    # Checkpoints. Their keys are part of the file format.

    def save_script(self) -> Tree:
        """The script's state; None if the training does not use it."""
        if not self.follows_parts:
            return None
        return self._script if self.are_workers else _save()

    def load_script(self, state: Tree) -> None:
        """Load a result of `save_script`. A run from before version 0.5.0 has None, and so keeps its rule."""
        with self.use_workers():
            self.follows_parts = state is not None
            self._script = state or self._script

    def state_dict(self) -> Tree:
        """Both states."""
        return (self._worker or _save()) | {"script": self.save_script()}

    def load_state_dict(self, state: Tree) -> None:
        with self.use_workers():
            _load(state)
            self._script = state.get("script") or self._script


def _save() -> Tree:
    return get_random_state() | {"devices": [generator.get_state() for generator in global_generators()[1:]]}


def _load(state: Tree) -> None:
    set_random_state(state)
    for generator, saved in zip(global_generators()[1:], state["devices"], strict=False):
        if saved.shape == generator.get_state().shape:  # else it is from another kind of device
            generator.set_state(saved)
