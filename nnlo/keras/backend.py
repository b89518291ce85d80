"""Imports Keras with the torch backend, and lends memory to its variables."""

from __future__ import annotations

import importlib.util
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from nnlo.adapter import select_backend
from nnlo.errors import OptionsError


def import_keras() -> Any:
    """The module `keras`. Raises OptionsError if it is missing, too old, or loaded with another backend."""
    if "keras" not in sys.modules:
        select_backend()
    if sys.modules.get("keras") is None and importlib.util.find_spec("keras") is None:
        raise OptionsError("a Keras model needs the package keras: pip install keras")
    keras = importlib.import_module("keras")
    if int(keras.__version__.split(".")[0]) < 3:
        raise OptionsError(f"Keras {keras.__version__} cannot run on torch: pip install --upgrade keras")
    if (backend := keras.backend.backend()) != "torch":
        raise OptionsError(
            f"Keras is loaded with the backend {backend}, and nnlo needs torch: import nnlo before keras, or set "
            "KERAS_BACKEND=torch"
        )
    return keras


class _Swaps(threading.local):
    """The open calls of `swap_values` in a thread: their variables, and the tensors that these do not have now."""

    def __init__(self) -> None:
        self.open: list[tuple[Sequence[Any], list[Any]]] = []


_SWAPS = _Swaps()


@contextmanager
def swap_values(variables: Sequence[Any], tensors: Sequence[Any]) -> Iterator[None]:
    """Within the body, Keras' variables have these tensors as their memory."""
    others = list(tensors)
    _exchange(variables, others)
    _SWAPS.open.append((variables, others))
    try:
        yield
    finally:
        _SWAPS.open.pop()
        _exchange(variables, others)


@contextmanager
def suspend_swaps() -> Iterator[None]:
    """Within the body, the variables are as outside this thread's calls of `swap_values`."""
    for swap in reversed(_SWAPS.open):
        _exchange(*swap)
    try:
        yield
    finally:
        for swap in _SWAPS.open:
            _exchange(*swap)


def _exchange(variables: Sequence[Any], tensors: list[Any]) -> None:
    previous = [variable._value for variable in variables]
    for variable, tensor in zip(variables, tensors, strict=True):
        variable._value = tensor
    tensors[:] = previous
