"""Keeps the user's Keras optimizer the same on all ranks, so that a later training goes on from its state."""

from __future__ import annotations

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.model.keras.optimizer import read_settings, write_settings
from nnlo.storage.checkpoint.serialize import deserialize, serialize
from nnlo.training.job import Job
from nnlo.training.keras.job import find_compiled_optimizer


async def share_optimizer_state(transport: Transport, job: Job, has_trained: bool) -> None:
    """Give the object rank 0's settings, and the variables of the rank that has taken most steps. All call this."""
    if (compiled := find_compiled_optimizer(job)) is None:
        return
    optimizer = compiled.optimizer
    state = compiled.stepped if has_trained else []  # the steps of the set-up are only trials
    state = state or [variable.value.detach() for variable in optimizer.variables]
    compiled.stepped = []
    numbers = {name: value for name, value in read_settings(optimizer).items() if type(value) is float}
    gathered = await all_gather_object(transport, [int(state[0]), transport.id, numbers])
    steps, source, _ = max(gathered)
    message = b"".join(await transport.all_gather_bytes(serialize(state) if steps and transport.id == source else b""))
    if message:
        optimizer.set_weights(deserialize(message, f"rank {source}"))
    write_settings(optimizer, gathered[0][2])
