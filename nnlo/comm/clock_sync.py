"""Estimates the offsets between the clocks of ranks, from meetings that all of them time."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.comm.base import Transport

#: A rank's clock, in seconds, before and after a meeting: an empty allgather.
Meeting = tuple[float, float]

MEETINGS = 50


async def time_meetings(transport: Transport) -> list[Meeting]:
    """Hold MEETINGS meetings in a row; every rank of the group calls this."""
    timed = []
    for _ in range(MEETINGS):
        before = transport.clock()
        await transport.allgather(b"")
        timed.append((before, transport.clock()))
    return timed


def offset(reference: Sequence[Meeting], other: Sequence[Meeting]) -> tuple[float, float]:
    """The seconds to add to the other clock to get the reference's, and the largest possible error of that.

    Nobody leaves a meeting before everyone has entered it, so each one bounds the offset on both sides: the other rank
    left after the reference entered, and entered before the reference left. The tightest bounds are taken, and clock
    drift is neglected.
    """
    pairs = list(zip(reference, other, strict=True))
    least = max(came - left for (came, _), (_, left) in pairs)
    most = min(left - came for (_, left), (came, _) in pairs)
    return (least + most) / 2, (most - least) / 2
