"""Upgrades a position within a pass over a loader from before version 0.2.0, once the pass's length is known."""

from __future__ import annotations

from nnlo.data.scheduler import find_share
from nnlo.storage.serialize import Tree


def upgrade_pool(state: Tree, batches: int) -> Tree:
    """Turn "spans" of the batches that are left, numbered share by share for "stride" workers, into a "pool"."""
    if "spans" not in state:
        return state
    stride = state["stride"]
    numbers = (number for first, count in state["spans"] for number in range(first, min(first + count, batches)))
    places = (find_share(number, batches, stride) for number in numbers)
    return state | {"pool": sorted(step * stride + worker for worker, step in places)}


def upgrade_node_position(state: Tree, length: int, first: int) -> Tree:
    """Turn a gossip worker's position in its partition of `length` batches into one from the epoch's `first` batch."""
    if "repetition" not in state:
        return state
    return state | {"position": state["repetition"] * length + state["position"] - first}
