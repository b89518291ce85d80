"""Decides which ranks compute a call of `nnlo.evaluate` or `nnlo.predict`."""

from __future__ import annotations

from typing import Any

from nnlo.comm import choose_comm
from nnlo.data.datasets.sharded import ShardedLoader
from nnlo.manager.checks import choose_masterless_world
from nnlo.open_loop import OPEN_LOOPS


def choose_ranks(comm: Any, data: Any) -> Any:
    """Return the communicator of the ranks that share the call; None if this process computes all samples by itself.

    They are the ranks of `comm`, or by default all, unless a custom loop keeps some of them from making the call.
    """
    ranks = choose_comm(comm)
    if not hasattr(ranks, "Get_group") or ranks.size == 1:  # no other process is involved
        return ranks
    if comm is None and isinstance(data, ShardedLoader):
        loop = data.get_loop()
        if loop.has_own_weights or loop.absent_ranks:
            return None
    for loop in OPEN_LOOPS:
        if loop.is_beyond_others() or any(rank in _list_job_ranks(ranks) for rank in loop.absent_ranks):
            return None
    return ranks


def _list_job_ranks(comm: Any) -> list[int]:
    world = choose_masterless_world(comm)
    return [world.rank_in_job(peer) for peer in range(world.size)]
