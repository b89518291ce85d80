"""Takes the snapshots of a worker's steps. What they hold is decided in `model/inspect/step_state.py`."""

from __future__ import annotations

from functools import cached_property

from torch import Tensor

from nnlo.data.loader import Batch
from nnlo.model.inspect.saved_values import SavedBuffers
from nnlo.model.inspect.snapshot import Snapshot
from nnlo.model.inspect.step_state import StepState
from nnlo.tensors.flat import FlatModel


class StepSaver:
    """Takes a snapshot before each update, in case it is skipped, and before each attempt, in case it is repeated.

    Args:
        has_counters: Whether a skipped update restores the integer buffers too. False in a custom loop.

    Attributes:
        saves_nearest: Whether an attempt may be the first of a new form of the loss; see `StepState.nearest`.
        saves_all_generators: Whether to save the generators of NumPy and Python although no probe has seen them draw.
    """

    saves_nearest = False
    saves_all_generators = False

    def __init__(self, flat: FlatModel, variables: StepState, has_counters: bool) -> None:
        self._flat = flat
        self._variables = variables
        self._buffers = SavedBuffers(flat, has_counters) or None
        self._update = self._counters = Snapshot()
        self._is_first_attempt = False

    def begin_update(self) -> None:
        """Call this before the batches of an update, also if this worker has none."""
        variables = self._variables
        self._is_first_attempt = True
        if self._buffers:
            self._buffers.save()
        if self._buffers or variables.skipped:
            self._update = Snapshot().add_buffers(self._buffers).add_variables(variables.skipped)
        if variables.counting:
            self._counters = Snapshot().add_variables(variables.counting)

    def drop_update(self) -> None:
        """Restore the buffers and the variables that a skipped update must leave unchanged."""
        self._update.restore()

    def drop_update_unless(self, is_finite: Tensor) -> None:
        """As `drop_update`, if a flag on the device is false."""
        self._update.restore_unless(is_finite)

    def restore_counters(self) -> None:
        """Restore the variables that count steps, before batches are computed again. `drop_update` lets them go on."""
        self._counters.restore()

    def save_attempt(self, batch: Batch) -> Snapshot:
        """Return a snapshot of all that a step on `batch` may change. Earlier snapshots become invalid."""
        snapshot = self.save_variables().add_batch((batch.x, batch.y), self._flat.vector.device)
        buffers = self._buffers
        if buffers and (not self._is_first_attempt or self._flat.layout.norms):
            buffers = self._later_buffers
            self._flat.gather_float_buffers()
            buffers.save()
        self._is_first_attempt = False
        return snapshot.add_buffers(buffers)

    @cached_property
    def _later_buffers(self) -> SavedBuffers:
        return SavedBuffers(self._flat, has_counters=True, has_norm_counts=True)

    def save_variables(self) -> Snapshot:
        """Return a snapshot of the variables and the global generators."""
        variables = self._variables
        snapshot = Snapshot().add_variables(variables.repeated)
        if self.saves_nearest:
            tables, numbers = variables.nearest
            snapshot.add_numbers(tables).add_variables(numbers)
        return snapshot.add_generators(is_all=self.saves_all_generators or variables.draws_globally)
