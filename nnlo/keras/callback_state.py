"""What a checkpoint keeps of a Keras callback, which has no `state_dict`.

Lists, dicts and strings are not restored, with a warning if their length had changed. State in closures, Keras
variables and other objects is lost without a warning. If a run resumes in the middle of an epoch, nnlo calls
`on_epoch_begin` for that epoch again, and then restores the callback's numbers. So a counter in that hook does not
count the epoch twice.
"""

from __future__ import annotations

from collections import deque
from numbers import Integral, Real
from typing import Any

import numpy as np
import torch

from nnlo.adapter import is_keras
from nnlo.logs import LOG

#: What Keras' classes work out anew in each training. They would turn the sign of a restored `min_delta` once more.
_DERIVED = {"EarlyStopping": "min_delta", "ReduceLROnPlateau": "min_delta", "CSVLogger": "append_header"}
#: The attributes by which Keras' `EarlyStopping` decides when to stop.
_PATIENCE = ("best", "wait", "stopped_epoch")
#: The key of the lengths of lists and the like. No attribute has such a name.
_LENGTHS = "lengths of collections"


class CallbackState:
    """Saves and restores the numbers that a callback's hooks have set in its attributes.

    Numbers that no hook has changed, such as a patience, are settings: a resumed run may have other ones.
    Create this object before the callback's `on_train_begin`, and call `note_start` after that hook.
    """

    def __init__(self, callback: Any) -> None:
        self.name = type(callback).__name__
        self._callback = callback
        self._settings = self._read_numbers()
        self._first_lengths: dict[str, int] = {}
        self._held: dict[str, Any] | None = None

    def note_start(self) -> None:
        """Count the numbers that `on_train_begin` has set as state."""
        self._settings = dict(self._settings.items() & self._read_numbers().items())
        self._first_lengths = self._read_lengths()

    def hold_patience(self) -> None:
        """Let later checkpoints have the patience of an `EarlyStopping` as it is now, whatever its hooks do next."""
        self._held = {name: value for name, value in self.save().items() if name in _PATIENCE}

    def save(self) -> dict[str, Any]:
        """The changed numbers by name, the `best_weights` of early stopping, and the lengths of what is not kept."""
        numbers = self._read_numbers()
        state: dict[str, Any] = {name: value for name, value in numbers.items() if value != self._settings.get(name)}
        if self._held is not None:
            state = {name: value for name, value in state.items() if name not in _PATIENCE} | self._held
        if weights := getattr(self._callback, "best_weights", None):
            state["best_weights"] = [torch.as_tensor(array, device="cpu") for array in weights]
        if lengths := sorted(self._read_lengths().items() - self._first_lengths.items()):
            state[_LENGTHS] = dict(lengths)
        return state

    def load(self, state: dict[str, Any]) -> None:
        """Restore a result of `save`, and warn of lists and the like that have lost their contents."""
        self.load_numbers(state)
        if "best_weights" in state:
            self._callback.best_weights = [tensor.numpy() for tensor in state["best_weights"]]
        lengths = self._read_lengths()
        if lost := [name for name, length in state.get(_LENGTHS, {}).items() if lengths.get(name) != length]:
            LOG.warning(
                "callback %s resumes without its earlier %s, as checkpoints keep only its plain numbers: if the "
                "training depends on that, keep it in attributes that are numbers",
                self.name,
                " and ".join(lost),
            )

    def load_numbers(self, state: dict[str, Any]) -> None:
        """Restore only the numbers in a result of `save`."""
        for name, value in state.items():
            if isinstance(value, Real):
                vars(self._callback)[name] = value
                self._settings.pop(name, None)

    def _read_numbers(self) -> dict[str, float]:
        derived = [name for kind, name in _DERIVED.items() if is_keras(self._callback, kind)]
        numbers = {name: _as_number(value) for name, value in vars(self._callback).items() if name not in derived}
        return {name: number for name, number in numbers.items() if number is not None}

    def _read_lengths(self) -> dict[str, int]:
        if type(self._callback).__module__.startswith("keras."):
            return {}
        attributes = {name: value for name, value in vars(self._callback).items() if name != "best_weights"}
        kinds = (list, tuple, dict, set, deque, str)
        return {name: len(value) for name, value in attributes.items() if isinstance(value, kinds)}


def _as_number(value: object) -> float | None:
    """A number of any library as Python's bool, int or float; None for other values."""
    if isinstance(value, np.generic | np.ndarray | torch.Tensor) and value.ndim == 0:
        value = value.item()
    if isinstance(value, Integral):
        return value if isinstance(value, bool) else int(value)
    return float(value) if isinstance(value, Real) else None
