"""A worker's state as a message for rank 0's checkpoint, or the reason why the worker has none.

A rescue checkpoint (`checkpoint.rescue`) is saved unasked, so a state that it cannot hold must not end the training.
"""

from __future__ import annotations

from collections.abc import Awaitable

from nnlo.errors import PeerLost, describe_error
from nnlo.storage.serialize import SerializedTree, Tree
from nnlo.training.plan.job_plan import JobPlan

#: A state begins with the length of its header, which is never zero.
_NO_STATE = bytes(8)
_MOST_REASON_CHARACTERS = 1000


async def pack_state(job: JobPlan, state: Awaitable[Tree]) -> bytes | SerializedTree:
    """Await a worker's `state`, and return the message. Its errors are raised only if the user wants checkpoints."""
    try:
        return SerializedTree(await state)
    except Exception as error:
        if job.config.checkpoints.checkpoint or isinstance(error, PeerLost):
            raise
        return _NO_STATE + describe_error(error)[:_MOST_REASON_CHARACTERS].encode(errors="replace")


def read_obstacle(first_chunk: memoryview) -> str | None:
    """Why the worker has no state, given the start of its message; None if the message is a state."""
    if first_chunk[: len(_NO_STATE)] != _NO_STATE:
        return None
    return bytes(first_chunk[len(_NO_STATE) :]).decode()
