"""Rank 0's part in resuming peers from a checkpoint, perhaps with another number of workers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from nnlo.roles.blob_channel import BlobChannel
from nnlo.roles.peers.partition import Spans, split_evenly
from nnlo.training.checkpoint.contents import RestoredCheckpoint
from nnlo.training.checkpoint.serialize import deserialize, serialize


async def send_states(
    restored: RestoredCheckpoint, channels: Sequence[BlobChannel], pools: Sequence[int], samples_done: int
) -> None:
    """Send the workers their saved states; those without one get only what is replicated on all.

    Args:
        restored: The checkpoint.
        channels: The channels to the workers, in order.
        pools: The batches per epoch: one number for all workers, or one for each.
        samples_done: Where the run resumes.
    """
    files = {number: restored.worker_state(number) for number in range(1, restored.master["workers"] + 1)}
    states = {n: deserialize(data, f"worker {n} of {restored.checkpoint.folder}") for n, data in files.items() if data}
    epoch = states[1]["epoch"]
    assigned = _reassign_batches(states, epoch, len(channels), pools)
    replicated = {**states[1]["alike"], "clock": samples_done}
    if states[1]["weights"] and len(files) != len(channels):  # each had weights of its own: all start from the mean
        files = {}
        assigned = None
    for number, channel in enumerate(channels, 1):
        state = files.get(number)
        preamble = {"own": state is not None, "alike": replicated, "epoch": epoch, "spans": assigned}
        await channel.send(serialize(preamble))
        if state is not None:
            await channel.send(state)


def _reassign_batches(
    states: Mapping[int, Mapping[str, Any]], epoch: int, workers: int, pools: Sequence[int]
) -> list[Spans] | None:
    """The batches of the epoch that each worker has to compute; None if the saved run ended just before that epoch.

    If the number of workers is unchanged, each keeps its own. Otherwise, what is left is divided equally; if each has
    its own pool, the epoch starts over.
    """
    if sorted(states) == list(range(1, workers + 1)):
        assigned = [list(states[number]["ranges"]) for number in sorted(states)]
    elif len(pools) > 1:
        assigned = [[[epoch, 0, batches]] if batches else [] for batches in pools]
    else:
        assigned = split_evenly(sorted(span for state in states.values() for span in state["ranges"]), workers)
    return assigned if any(assigned) else None
