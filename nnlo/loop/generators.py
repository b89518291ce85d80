"""Switches the global random generators between the script's state and this worker's own stream."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from nnlo.model.global_batch.same_random import LOOP_NUMBERS, SameNumbers
from nnlo.runtime.rng import RNG_LOCK, RngState
from nnlo.storage.serialize import Tree

#: The holder (see `Generators.hold`) for a batch from `Run.split` or a prefetcher, until its step ends.
LOOSE_PART = "part"
#: The holder for the body of a `Run.steps` loop.
STEPS = "steps"


class Generators:
    """Swaps the global RNG states of torch, NumPy and Python between the script's and this worker's own.

    Before and after the training, the script's state is in use.

    Attributes:
        follows_parts: Whether the worker's state is in use only while the script holds its slice of a global batch, as
            with `split_batches`. Otherwise it is in use throughout the training.
        same_numbers: With split batches, what `same_random` draws from during the training.
    """

    def __init__(self, follows_parts: bool = False) -> None:
        self.follows_parts = follows_parts
        self.same_numbers: SameNumbers | None = None
        self._holders: set[object] = set()
        self._script: RngState | None = None  # during the training, the script's state when it was last in use
        self._worker: RngState | None = None  # the worker's state, while the script's is in use

    @property
    def are_workers(self) -> bool:
        """Whether the global generators currently hold the worker's own state, and not the script's."""
        return self._script is not None and self._worker is None

    def begin(self, seed: int) -> None:
        """Save the script's RNG state, and start the worker's own random stream from `seed`."""
        self._script = RngState()
        RngState.seed(seed, later_devices=True)
        self._swap_if_due()
        if self.same_numbers:
            LOOP_NUMBERS.append(self.same_numbers)

    def end(self) -> None:
        """Restore the script's RNG state, and discard the worker's."""
        if self._script and self.are_workers:
            self._script.restore()
        self._script = self._worker = None
        self._withdraw_same_numbers()

    def close(self) -> None:
        """Let go of `same_numbers`, which refer to the run. After a mere `end`, another stream may begin."""
        self._withdraw_same_numbers()
        self.same_numbers = None

    def _withdraw_same_numbers(self) -> None:
        if self.same_numbers in LOOP_NUMBERS:
            LOOP_NUMBERS.remove(self.same_numbers)

    def hold(self, holder: object) -> None:
        """Use the worker's RNG state until `release(holder)`. `holder` is an iterator, `STEPS` or `LOOSE_PART`."""
        self._holders.add(holder)
        self._swap_if_due()

    def release(self, holder: object) -> None:
        """Undo `hold(holder)`, if it was called. With `follows_parts`, the last release restores the script's state."""
        self._holders.discard(holder)
        self._swap_if_due()

    def release_others(self, passes: Iterable[object]) -> None:
        """Release all holders except `passes` and `STEPS`, such as an iterator that was kept after a single `next`."""
        self._holders &= {*passes, STEPS}
        self._swap_if_due()

    @contextmanager
    def use_workers(self) -> Iterator[None]:
        """Use the worker's own RNG state within this context."""
        holder = object()
        self.hold(holder)
        try:
            yield
        finally:
            self.release(holder)

    def note_loss(self) -> None:
        """Switch to the worker's RNG state for good if a loss comes from a stored batch, as from `list(loader)`.

        Such a loop makes no call when it takes a batch. What the forward pass has drawn from the script's state is
        dropped, since it depends on the size of this worker's slice.
        """
        if self.follows_parts and not self._holders:
            self.follows_parts = False
            if self._worker is not None:
                self._worker.restore()
                self._worker = None

    def _swap_if_due(self) -> None:
        wants_workers = bool(self._holders) or not self.follows_parts
        if self._script is None or wants_workers == self.are_workers:
            return
        with RNG_LOCK:
            if self._worker:
                self._script = RngState()
                self._worker.restore()
                self._worker = None
            else:
                self._worker = RngState()
                self._script.restore()

    # Checkpoints. Their keys are part of the file format.

    def save_script(self) -> Tree:
        """Return the script's RNG state for a checkpoint; None if the training uses only the worker's state."""
        if not self.follows_parts:
            return None
        script = self._script if self.are_workers else None
        return (script or RngState()).state_dict(with_devices=True)

    def load_script(self, state: Tree) -> None:
        """Load a result of `save_script`. None turns `follows_parts` off."""
        with self.use_workers():
            self.follows_parts = state is not None
            if state:
                self._script = RngState.from_state_dict(state, is_scripts=True)

    def state_dict(self) -> Tree:
        """Return the worker's RNG state, with the script's state under the key "script"."""
        return (self._worker or RngState()).state_dict(with_devices=True) | {"script": self.save_script()}

    def load_state_dict(self, state: Tree) -> None:
        with self.use_workers():
            RngState.from_state_dict(state).restore()
            if state.get("script"):
                self._script = RngState.from_state_dict(state["script"], is_scripts=True)
