"""Lets the ranks of one machine exchange tiny models as they would large ones between hosts."""

from __future__ import annotations

import math
from collections import Counter
from contextlib import contextmanager
from unittest import mock


@contextmanager
def slow_hosts(has_fabric=False, has_thread=True, fast_link=math.inf):
    """Gives each rank a host, and tiny slices segments. Yields how many were in flight at the start of each."""
    from nnlo.comm.mpi.segments import SegmentSender

    in_flight = []
    start = SegmentSender._start_next_part

    def record(sender, outbox, method):
        if method.__name__ == "Issend":
            in_flight.append(1 + sum(len(busy.in_flight) for busy in sender._busy))
        return start(sender, outbox, method)

    with (
        mock.patch.multiple(
            "nnlo.comm.mpi.segments",
            _describe_rank=lambda transport: (f"host{transport.id}", has_fabric, has_thread),
            FAST_LINK=fast_link,
            MIN_SEGMENT_BYTES=20,
            SHORT_BYTES=8,
        ),
        mock.patch.object(SegmentSender, "_start_next_part", record),
    ):
        yield in_flight


@contextmanager
def count_early_parts():
    """Makes each parameter a part. Yields the counts of "early" segments and of "withdrawn" messages."""
    from nnlo.comm.mpi.segments import WITHDRAWN, SegmentOutbox

    counts = Counter()
    queue = SegmentOutbox._queue

    def record(outbox, parts):
        counts["early"] += sum(isinstance(part, bytearray) for part in parts)
        counts["withdrawn"] += sum(part is WITHDRAWN for part in parts)
        return queue(outbox, parts)

    with (
        mock.patch("nnlo.roles.server.early_parts.PART_BYTES", 1),
        mock.patch("nnlo.roles.compute.gradient_download.PART_BYTES", 1),
        mock.patch.object(SegmentOutbox, "_queue", record),
    ):
        yield counts
