"""The random numbers of a prediction, as for Monte Carlo dropout: other ones on each rank, and in each call.

If the model or the data draw random numbers, the global generators advance, and so the script's later random numbers
change. Reading a stream through a `DataLoader` counts as a draw. In one process, they advance as if the script had
called the model itself. On several ranks, each global generator advances by one draw, so generators that were equal on
all ranks stay equal.

Until a custom loop has ended its training, the generators stay as they are, since the training draws from them. A call
that finds them as the last one did continues that one's random numbers instead.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakKeyDictionary

import numpy as np
import torch

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.open_loop import OpenLoop, find_unfinished_loop
from nnlo.runtime.rng import RngState, fingerprint_rng
from nnlo.training.seeds import SeedPurpose, derive_seed

#: For a loop, the fingerprint of the script's generators at its last prediction, and the state that this has reached.
_LAST_DRAWS: WeakKeyDictionary[OpenLoop, tuple[object, RngState]] = WeakKeyDictionary()


def seed_rank(transport: Transport) -> RngState:
    """Give each of several ranks its own streams; returns the state that drawing their seeds has left.

    Each global generator draws its own seed, since a script may have seeded only some of them.
    """
    if transport.size == 1:
        return RngState()
    draws = (int(torch.randint(2**62, (), device="cpu")), int(np.random.randint(2**62)), random.getrandbits(62))
    advanced = RngState()
    torch_seed, numpy_seed, python_seed = (derive_seed(draw, SeedPurpose.RANK, transport.rank) for draw in draws)
    RngState.seed(numpy_seed)
    RngState.seed_torch(torch_seed, later_devices=True)
    random.seed(python_seed)
    return advanced


class ScriptNoise:
    """A context around a prediction, which advances the script's generators only if the prediction draws from them.

    One rank draws as the model would by itself. Several ranks all advance alike, so equal generators stay equal.
    """

    def __enter__(self) -> ScriptNoise:
        self._first = RngState()
        self._loop = find_unfinished_loop()
        if self._loop is not None:
            self._fingerprint = fingerprint_rng()
            fingerprint, reached = _LAST_DRAWS.get(self._loop, (None, self._first))
            if fingerprint == self._fingerprint:
                reached.restore()
        self._final = RngState()
        return self

    def __exit__(self, *_: object) -> None:
        if self._loop is None:
            self._final.restore()
        else:
            _LAST_DRAWS[self._loop] = (self._fingerprint, self._final)
            self._first.restore()

    @asynccontextmanager
    async def draw(self, transport: Transport) -> AsyncIterator[None]:
        """The context in which a rank runs the model; all ranks enter it."""
        advanced = seed_rank(transport)
        before = fingerprint_rng()
        yield
        if any(await all_gather_object(transport, fingerprint_rng() != before)):
            self._final = RngState() if transport.size == 1 else advanced
