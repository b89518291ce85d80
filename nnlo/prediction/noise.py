"""The random numbers of a prediction, as for Monte Carlo dropout: other ones on each rank, and in each call.

If the model or the data draw random numbers, the global generators advance, and so the script's later random numbers
change. In one process, they advance as if the script had called the model itself. On several ranks, each global
generator advances by one draw, so generators that were equal on all ranks stay equal.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import numpy as np
import torch

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.logs import LOG
from nnlo.runtime.rng import RngState, fingerprint_rng
from nnlo.training.seeds import SeedPurpose, derive_seed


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


@asynccontextmanager
async def command_noise(transport: Transport, seed: int | None) -> AsyncIterator[None]:
    """The context in which a rank runs the model for --predict; all ranks enter it, after the model is built.

    Args:
        transport: The ranks.
        seed: The --seed that the user has given. It replaces any seed that the model file or a checkpoint has set.
    """
    if seed is not None:
        RngState.seed(derive_seed(seed, SeedPurpose.RANK), later_devices=True)
    seed_rank(transport)
    before = fingerprint_rng()
    yield
    has_drawn = any(await all_gather_object(transport, fingerprint_rng() != before))
    if has_drawn and seed is None and transport.rank == 0:
        LOG.info("--predict has drawn random numbers, and other jobs draw the same: give each job its own --seed")


class ScriptNoise:
    """A context around a prediction, which advances the script's generators only if the prediction draws from them.

    One rank draws as the model would by itself. Several ranks all advance alike, so equal generators stay equal.
    """

    def __enter__(self) -> ScriptNoise:
        self._final = RngState()
        return self

    def __exit__(self, *_: object) -> None:
        self._final.restore()

    @asynccontextmanager
    async def draw(self, transport: Transport) -> AsyncIterator[None]:
        """The context in which a rank runs the model; all ranks enter it."""
        advanced = seed_rank(transport)
        before = fingerprint_rng()
        yield
        if any(await all_gather_object(transport, fingerprint_rng() != before)):
            self._final = RngState() if transport.size == 1 else advanced
