"""Separate random states, of torch, its devices, numpy and Python, for ranks that share a process."""

from __future__ import annotations

import ctypes
from functools import cached_property
from typing import Any

import numpy as np
from numpy.random import MT19937, mtrand

from nnlo.runtime.rng import RngState

#: The state of numpy's Mersenne twister in C: so many 32-bit words, and then the position in them.
KEY_WORDS = 624


class FastMT19937(MT19937):
    """numpy's default generator, whose state is copied as a whole: word by word, as numpy does it, takes 0.3 ms."""

    @cached_property
    def _words(self) -> Any:
        return np.ctypeslib.as_array((ctypes.c_uint32 * (KEY_WORDS + 1)).from_address(self.ctypes.state_address))

    @property  # type: ignore[override]
    def state(self) -> dict[str, Any]:
        key = self._words[:KEY_WORDS].copy()
        position = int(self._words[KEY_WORDS])
        return {"bit_generator": "MT19937", "state": {"key": key, "pos": position}}

    @state.setter
    def state(self, value: dict[str, Any]) -> None:
        self._words[:KEY_WORDS] = value["state"]["key"]
        self._words[KEY_WORDS] = value["state"]["pos"]


class RandomStates:
    """Swaps the global random states whenever another rank runs, and restores the caller's at the end."""

    def __enter__(self) -> RandomStates:
        self._outside = RngState()
        self._generator = mtrand.get_bit_generator()
        if type(self._generator) is MT19937:
            mtrand.set_bit_generator(FastMT19937())
            self._outside.restore()
        self._saved: dict[int, RngState] = {}
        self._current: int | None = None
        return self

    def __exit__(self, *_: object) -> None:
        mtrand.set_bit_generator(self._generator)
        self._outside.restore()

    def switch_to(self, rank: int) -> None:
        """Make the global random states those of this rank."""
        if rank != self._current:
            if self._current is not None:
                self._saved[self._current] = RngState()
            self._saved.get(rank, self._outside).restore()
            self._current = rank


class SharedRandomState(RandomStates):
    """All ranks draw from the same global random states; the caller's are restored at the end."""

    def switch_to(self, rank: int) -> None:
        pass
