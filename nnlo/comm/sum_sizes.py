"""The sizes of sums between hosts: how long a bucket is, and which sums go round nnlo's ring or straight to all ranks.

The model: among H hosts, the ring takes 2 (H - 1) steps where MPI's own sum takes 2 log2(H), and each step costs
Python as much time as a fast link needs for STEP_BYTES. In return, the ring sends a vector of n bytes twice, and
MPI's non-blocking sum about twice as often. So the ring gains if n >= (H - 1 - log2(H)) STEP_BYTES.
"""

from __future__ import annotations

import math

#: A step takes about 32 us, in which a link of 33 Gbit/s carries this much.
STEP_BYTES = 128 << 10
#: A shorter segment is not worth a step even where the ring takes no more steps than MPI.
MIN_SEGMENT_BYTES = 16 << 10
MAX_SEGMENT_BYTES = 1 << 20
#: More hosts than this are on a fabric, which the model does not fit.
MAX_MEMBERS = 64
#: Among more ranks, a message to each of them costs more time than the rounds that it saves.
MAX_DIRECT_RANKS = 8
#: With fewer buckets, or larger ones, too much of a gradient would leave only after the backward pass.
MIN_BUCKETS = 4
MAX_BUCKET_BYTES = 32 << 20
#: Up to this size for all ranks together, it is quicker to send a vector to each rank than to add a collective.
MOST_GATHERED_BYTES = 64 << 10


def suits_ring(nbytes: int, members: int) -> bool:
    """Whether a collective on `nbytes` in all goes by segments among so many hosts or ranks."""
    return 1 < members <= MAX_MEMBERS and nbytes >= _count_least_bytes(members)


def suits_direct(nbytes: int, ranks: int) -> bool:
    """Whether each of so many ranks sends its vector of `nbytes` straight to all others.

    That takes one round, where MPI's own collectives take up to 2 log2(ranks). During a backward pass, as for
    BatchNorm, each round waits behind the buckets that fill the links.
    """
    return 2 < ranks <= MAX_DIRECT_RANKS and ranks * nbytes <= STEP_BYTES


def choose_bucket_bytes(hosts: int, gradient_bytes: float = math.inf) -> int:
    """The default size of a bucket, which gives each host a whole segment unless the gradient is too short for that.

    A bucket of a short gradient still suits the ring, also as 16 bits.
    """
    for_short_gradient = max(gradient_bytes / MIN_BUCKETS, 2 * _count_least_bytes(hosts))
    return int(min(hosts * MAX_SEGMENT_BYTES, MAX_BUCKET_BYTES, for_short_gradient))


def _count_least_bytes(members: int) -> int:
    further_steps = members - 1 - math.ceil(math.log2(members))
    return max(members * MIN_SEGMENT_BYTES, further_steps * STEP_BYTES)
