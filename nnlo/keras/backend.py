"""Imports Keras with the torch backend, and lends memory to its variables."""

from __future__ import annotations

import importlib.util
import sys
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


@contextmanager
def swap_values(variables: Sequence[Any], tensors: Sequence[Any]) -> Iterator[None]:
    """Within the body, Keras' variables have these tensors as their memory."""
    previous = [variable._value for variable in variables]
    for variable, tensor in zip(variables, tensors, strict=True):
        variable._value = tensor
    try:
        yield
    finally:
        for variable, tensor in zip(variables, previous, strict=True):
            variable._value = tensor
