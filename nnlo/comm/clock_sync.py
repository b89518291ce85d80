"""Estimates the offsets between the clocks of ranks, from barriers that all of them time."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.comm.base import Transport

#: A rank's clock, in seconds, before and after a barrier, which is an empty all-gather.
BarrierTimes = tuple[float, float]

BARRIERS = 50


async def time_barriers(transport: Transport) -> list[BarrierTimes]:
    """Time BARRIERS barriers in a row; every rank of the group calls this."""
    times = []
    for _ in range(BARRIERS):
        before = transport.clock()
        await transport.all_gather_bytes(b"")
        times.append((before, transport.clock()))
    return times


def estimate_offset(reference: Sequence[BarrierTimes], other: Sequence[BarrierTimes]) -> tuple[float, float]:
    """The seconds to add to the other clock to get the reference's, and the largest possible error of that.

    Nobody leaves a barrier before everyone has entered it, so each one bounds the offset on both sides: the other rank
    left after the reference entered, and entered before the reference left. The tightest bounds are taken, and clock
    drift is neglected.
    """
    pairs = list(zip(reference, other, strict=True))
    lower = max(entered - left for (entered, _), (_, left) in pairs)
    upper = min(left - entered for (_, left), (entered, _) in pairs)
    return (lower + upper) / 2, (upper - lower) / 2
