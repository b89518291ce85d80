"""Reads a pickled dict of arrays without running code from the file.

A pickle can call whatever it names. Here it can name only what numpy's arrays are pickled with, and gets stand-ins that
do nothing but read numbers from bytes: not even numpy's own constructors see the file's arguments.
"""

from __future__ import annotations

import pickle
import re
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from nnlo.errors import DataError, describe_error

_NUMBER_TYPE = re.compile(r"[<>|=][biuf][1248]")


class _Type:
    """Stands in for a numpy.dtype."""

    def __init__(self, code: str | bytes, *_: object) -> None:
        self._code = _as_text(code)
        self._byte_order = "="

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self._byte_order = _as_text(state[1])

    def read(self, content: bytes) -> NDArray[Any]:
        """The numbers in `content`, without a copy."""
        name = self._byte_order + self._code
        if not _NUMBER_TYPE.fullmatch(name):
            raise ValueError(f"an array of type {name}, not of numbers")
        return np.frombuffer(content, name)


class _Array:
    """Stands in for a numpy.ndarray, which a pickle first creates and then fills."""

    def __init__(self, *_: object) -> None:
        self.array: NDArray[Any] = np.empty(0)

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        _, shape, dtype, is_fortran, content = state
        self.array = _from_buffer(content, dtype, shape, "F" if is_fortran else "C")


def _from_buffer(content: bytes, dtype: _Type, shape: tuple[int, ...], order: Any) -> NDArray[Any]:
    return dtype.read(content).reshape(shape, order=order)


def _scalar(dtype: _Type, content: bytes) -> Any:
    return dtype.read(content).item()


def _encode(text: str, _encoding: str) -> bytes:
    """Python 3 writes bytes in protocol 2 as text in Latin-1."""
    return text.encode("latin1")


_STAND_INS = {
    "numpy.dtype": _Type,
    "numpy.ndarray": _Array,
    "numpy.core.multiarray._reconstruct": _Array,
    "numpy.core.multiarray.scalar": _scalar,
    "numpy.core.numeric._frombuffer": _from_buffer,
    "_codecs.encode": _encode,
}


class _ArrayUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        stand_in = _STAND_INS.get(f"{module.replace('numpy._core.', 'numpy.core.')}.{name}")
        if stand_in is None:
            raise pickle.UnpicklingError(f"it names {module}.{name}, and code in pickles is never run")
        return stand_in


def read_pickled_arrays(file: IO[bytes], name: str) -> dict[str, Any]:
    """The dict in a pickle of Python 2 or 3, with keys as text; its values are arrays of numbers, or plain values.

    Raises DataError, naming `name`, if the file holds anything else.
    """
    try:
        entries = _ArrayUnpickler(file, encoding="bytes").load().items()
        return {_as_text(key): value.array if isinstance(value, _Array) else value for key, value in entries}
    except Exception as error:  # a damaged pickle can raise anything
        raise DataError(f"{name}: not a pickled dict of arrays ({describe_error(error)}): download it again") from None


def _as_text(value: object) -> str:
    return value.decode("latin1") if isinstance(value, bytes) else str(value)
