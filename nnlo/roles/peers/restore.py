"""Rank 0's part in resuming peers from a checkpoint, perhaps with another number of workers."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.roles.peers.partition import Spans, split_evenly
from nnlo.storage.blob_channel import BlobChannel


async def send_states(
    restored: RestoredCheckpoint,
    channels: Sequence[BlobChannel],
    pools: Sequence[int],
    samples_done: int,
    is_full_batch: bool = False,
    cycles_data: bool = False,
) -> None:
    """Send the workers their saved states; those without one get only what is replicated on all.

    Args:
        restored: The checkpoint.
        channels: The channels to the workers, in order.
        pools: The batches per epoch: one number for all workers, or one for each.
        samples_done: Where the run resumes.
        is_full_batch: Whether a step is a whole epoch. It is divided anew, as `micro_batch` may have changed.
        cycles_data: Whether the workers cycle through their shards. If their number has changed, each begins its new
            shard, and the run's epoch goes on.
    """
    restored.drop_master_tensors()
    first = restored.read_worker(1)
    saved_workers = restored.master.workers
    ranges = [first.spans, *(restored.read_worker(number).spans for number in range(2, saved_workers + 1))]
    assigned = None if is_full_batch else _reassign_batches(ranges, first.epoch, len(channels), pools)
    if cycles_data and saved_workers != len(channels):
        assigned = None
    replicated = {**first.replicated, "clock": samples_done}
    if first.has_own_weights and saved_workers != len(channels):  # each had weights of its own: all start from the mean
        saved_workers = 0
    # The first worker comes last: in this process, it would begin to train while the saved state is still held.
    for number, channel in reversed(list(enumerate(channels, 1))):
        has_own = number <= saved_workers
        await channel.send_tree({"own": has_own, "alike": replicated, "epoch": first.epoch, "spans": assigned})
        if has_own and number == 1:
            await channel.send_tree({**first.tree, "alike": None})
        elif has_own:
            await channel.send_tree(restored.read_worker(number).tree)
    restored.drop_tensors()


def _reassign_batches(ranges: list[Spans], epoch: int, workers: int, pools: Sequence[int]) -> list[Spans] | None:
    """The batches of the epoch that each worker has to compute; None if the saved run ended just before that epoch.

    If the number of workers is unchanged, each keeps its own. Otherwise, what is left is divided equally, and for split
    batches `SplitPartition` joins it again. If each worker has its own pool, the epoch starts over.
    """
    if len(ranges) == workers:
        assigned = ranges
    elif len(pools) > 1:
        assigned = [[[epoch, 0, batches]] if batches else [] for batches in pools]
    else:
        assigned = split_evenly(sorted(span for spans in ranges for span in spans), workers)
    return assigned if any(assigned) else None
