"""Sends the parts of a gradient to the parameter servers, while the backward pass still computes the others.

Between hosts, a worker's link would otherwise rest for the whole pass. An update then travels from its end to its
start, so its header, sums and buffers come last, and a server sees nothing of it before all has arrived.

A part that leaves early decides no result. The channel compares it with the finished update, and sends that anew if
anything has changed it (`comm/mpi/segments.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from nnlo.algos import Pattern
from nnlo.comm import tags
from nnlo.comm.base import BackgroundProgress, Channel, Segmenting, SendRequest
from nnlo.model.backward.flat_grad import FlatGradients
from nnlo.model.backward.gradient_tracker import split_into_runs
from nnlo.roles.compute.buckets import BucketQueue, find_bucket_obstacle
from nnlo.roles.compute.gradient_download import GradientDownload
from nnlo.roles.context import RankContext
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.shards.channel import ShardedChannel, describe_slice_messages
from nnlo.tensors.flat import Arena
from nnlo.training.plan.job_plan import JobPlan

#: A part is a run of whole parameters of at least so many bytes.
PART_BYTES = 256 << 10


async def segment_exchanges(job: JobPlan, context: RankContext) -> None:
    """Let updates and replies travel in segments, where that is faster. Every rank calls this before opening links."""
    group = context.exchange_group
    plan = context.plan
    if group is None or plan.pattern is not Pattern.SERVER:
        return
    if plan.is_pipelined and job.kind.is_loop:  # nothing would send the segments while a loop computes
        return
    sends_ahead = _may_send_early(job, context)
    if context.slices:
        await group.segment_messages(describe_slice_messages(group, job, context)._replace(sends_ahead=sends_ahead))
    elif sends_ahead:
        is_server = group.rank == tags.MASTER
        nbytes = WireFormat.for_messages(job, context.layout).update_bytes
        message_bytes = dict.fromkeys(group.peers[1:] if is_server else group.peers[:1], nbytes)
        segmenting = Segmenting(
            tags.EXCHANGE, message_bytes, False, is_server, False, sends_ahead=True, is_crowded=False
        )
        await group.segment_messages(segmenting)


def _may_send_early(job: JobPlan, context: RankContext) -> bool:
    """Whether each update is the plain gradient of one batch, in several parts, and is a step of its own.

    Synchronous steps would get slower, since all workers would send to the same server at a time.
    """
    plan = context.plan
    if plan.is_synchronous or plan.pulls_first or plan.is_pipelined:
        return False
    if not (plan.gradient_is_update and plan.sends_gradient):
        return False
    if job.kind.is_loop or job.topology.behind or job.server.wire(context.layout) or find_bucket_obstacle(job, plan):
        return False
    return len(split_into_runs(context.layout, PART_BYTES)) > 1


class EarlyParts:
    """Gives each part of a gradient to the channel, once it and all behind it are complete and on the host.

    Args:
        gradients: Collects the gradient.
        message: The update on the host.
        channel: The worker's channel, which `sends_ahead`.
        background: Keeps the parts moving during the backward pass.
        download: On a device with streams, copies the parts to `message`.
    """

    def __init__(
        self,
        gradients: FlatGradients,
        message: Arena,
        channel: Channel,
        background: BackgroundProgress,
        download: GradientDownload | None,
    ) -> None:
        self._message = message
        self._channel = channel
        self._download = download
        self._complete = deque[int]()  # the numbers of the parts that the channel does not have yet
        self._sends: list[SendRequest] = []
        self._queue = queue = BucketQueue(0, self._start, background, self._advance)
        if download:
            queue.tracker = download.tracker
            download.on_gradient = queue.on_gradient
        else:
            queue.tracker = gradients.track(PART_BYTES, queue.on_gradient)
        self._parts = queue.tracker.parts
        queue.count = len(self._parts)
        gradients.during_backward = queue.during_backward

    def begin(self) -> None:
        """Prepare for a backward pass."""
        self._queue.started = 0
        self._complete.clear()

    def send_during(self, wait: Callable[[], None]) -> None:
        """Go on sending while `wait` waits for the device, on which the host has only queued the backward pass."""
        with self._queue.during_backward():
            wait()

    def close(self) -> None:
        """Drop the cycles that would hold the memory of the update."""
        self._queue.close()
        if self._download:
            self._download.on_gradient = None

    def _start(self, number: int) -> None:
        if self._download:
            self._download.start(number)
        self._complete.append(number)
        self._advance()

    def _advance(self) -> bool:
        """Pass on the parts that are on the host; returns whether all have left. The progress thread calls this too."""
        while self._complete and (not self._download or self._download.has_arrived(self._complete[0])):
            part = self._parts[self._complete.popleft()]
            if isinstance(self._channel, ShardedChannel):
                self._sends += self._channel.send_part(self._message, part)
            else:
                self._sends.append(self._channel.send_ahead(self._message.storage, self._message.locate(part.start)))
        self._sends = [send for send in self._sends if not send.ready]
        return not (self._complete or self._sends)
