"""Automatic batch shares that change at random, whatever the times."""

import random
from unittest.mock import patch

from nnlo.roles.peers.shares import SharePolicy


def shares_at_random(seed, chance=0.7):
    """A context in which a round decides on new shares by this chance. All workers draw alike, from its losses."""

    def observe(policy, stats):
        rng = random.Random(repr([seed, *(worker.sums[0] for worker in stats)]))
        if rng.random() > chance:
            return False
        policy.shares = tuple(rng.randint(1, 9) for _ in stats)
        return True

    return patch.object(SharePolicy, "observe", observe)
