"""Gives the callbacks of a rank 0 that does not train the first worker's optimizer state.

After a full report, that worker waits for rank 0's decision. If a hook reads the state meanwhile, rank 0 sends a
request before the decision, and blocks until the answer is there. So the state travels only if it is read, or if rank 0
keeps it for hooks that will run when the worker is not waiting. Virtual ranks cannot block: they use no messages.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property

from nnlo.algos.base import State
from nnlo.comm import tags
from nnlo.comm.base import Channel, Transport, run_coroutine
from nnlo.comm.messages import Header, Kind
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.errors import PeerLost, describe_error
from nnlo.logs import LOG
from nnlo.optim.plain_state import to_plain_state_dict
from nnlo.roles.context import RankContext
from nnlo.storage.blob_channel import BlobChannel, Timeout
from nnlo.storage.serialize import SerializedTree, Tree
from nnlo.training.plan.job_plan import JobPlan

_FAILED = "callbacks cannot get the optimizer's state: %s"


def has_replicated_optimizer(job: JobPlan, context: RankContext) -> bool:
    """Whether all workers have the same optimizer state between two rounds, so that the first can stand for all."""
    return "optimizer" in job.algorithm.alike and not (job.kind.is_loop or context.plan.averages_in_step)


class OptimizerStateSender:
    """The first worker's end; `state` is the algorithm's, with the optimizer."""

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext, state: State) -> None:
        self._transport = transport
        self._spec = job.torch_optimizer
        self._model = context.optimized
        self._algorithm_state = state

    @cached_property
    def _answers(self) -> BlobChannel:
        return BlobChannel(self._transport, self._transport.peers[tags.MASTER], tag=tags.OPTIMIZER_STATE)

    def _copy_state(self) -> Tree:
        """The state dict of a plain loop, without the settings that rank 0 has; empty if there is none."""
        stepper = self._algorithm_state.get("optimizer")
        if stepper is None:
            return {}
        try:
            return to_plain_state_dict([{} for _ in stepper.optimizer.param_groups], stepper, self._spec, self._model)
        except Exception as error:  # the state may have been requested for a hook that never reads it
            LOG.info(_FAILED, describe_error(error))
            return {}

    @contextmanager
    def offer(self) -> Iterator[None]:
        """Within the body, a virtual rank 0 can read the state."""
        handed = self._transport.group.handed if isinstance(self._transport, VirtualTransport) else {}
        handed[tags.OPTIMIZER_STATE] = self._copy_state
        try:
            yield
        finally:
            handed.pop(tags.OPTIMIZER_STATE, None)

    async def answer(self) -> None:
        """Send the state that rank 0 has requested. Raises PeerLost."""
        try:
            message = SerializedTree(self._copy_state())
        except Exception as error:  # a user's optimizer may keep any object
            LOG.info(_FAILED, describe_error(error))
            message = SerializedTree({})
        await self._answers.send(message)


class OptimizerStateReceiver:
    """Rank 0's end; `timeout` gives up the worker if it is silent for too long."""

    def __init__(self, transport: Transport, timeout: Timeout) -> None:
        self._transport = transport
        self._timeout = timeout
        self._thread = threading.current_thread()
        self._answers: dict[int, BlobChannel] = {}
        self._requests: Channel | None = None  # while the worker waits, and has not been asked
        self._state: Tree = {}

    def begin_wait(self, reports: Channel) -> None:
        """Note that the first worker now waits for a decision on the channel of its `reports`."""
        self._requests = reports

    def end_wait(self, keeps_state: bool) -> None:
        """Note that the decision is about to be sent; `keeps_state` says whether later hooks need the latest state."""
        self._requests = None
        if not keeps_state:
            self._state = {}

    def read(self) -> Tree:
        """The worker's present state if it is waiting, else the state that was kept; empty if there is none."""
        # A callback's own thread must not use the transport.
        if self._requests and threading.current_thread() is self._thread:
            requests = self._requests
            self._requests = None
            self._state = {}  # which frees its memory before the next arrives
            self._state = self._fetch(requests)
        return self._state

    def _fetch(self, requests: Channel) -> Tree:
        if isinstance(self._transport, VirtualTransport):
            state: Tree = self._transport.group.handed.get(tags.OPTIMIZER_STATE, dict)()
            return state
        peer = requests.peer
        try:
            if peer not in self._answers:
                self._answers[peer] = BlobChannel(self._transport, peer, self._timeout, tags.OPTIMIZER_STATE)
            requests.send_header(Header(Kind.REQUEST))
            state = run_coroutine(self._answers[peer].receive_tree("the first worker"))
        except PeerLost:  # which the coordinator finds again
            return {}
        return state
