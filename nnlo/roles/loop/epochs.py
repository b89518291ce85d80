"""The ends of epochs with a user's own loop, whose code between two epochs takes the place of rank 0's validation.

Rank 0 closes an epoch, tells all workers so, with the centre weights unless they all have these, and waits. Each worker
then pauses for its loop, wherever it waits for rank 0, and answers with what the loop has logged. Rank 0 runs the
callbacks and says whether another epoch follows. If so, the loops run up to its first batch, and answer once more,
since they may still end. Only then does the exchange go on, and a checkpoint follow. A lost worker is left out.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Any, Protocol

from torch import Tensor, nn

from nnlo.comm import tags
from nnlo.comm.agreement import raise_on_all, run_on_all, try_call
from nnlo.comm.base import Transport, Waitable
from nnlo.comm.messages import Header, Kind
from nnlo.errors import Finished, OptionsError, PeerLost
from nnlo.optim.loop import read_rate
from nnlo.roles.blob_channel import BlobChannel
from nnlo.roles.validation.model import ValidationModel
from nnlo.storage.checkpoint.contents import RestoredCheckpoint, worker_file
from nnlo.storage.checkpoint.serialize import Tree
from nnlo.tensors.flat import HEADER_BYTES, Arena, Layout
from nnlo.training.loop.handover import Loop, Stage, Stepping, read_logs
from nnlo.training.seeds import set_random_state


def _message_bytes(loop: Loop, layout: Layout) -> int:
    return HEADER_BYTES if loop.shares_weights else Arena.nbytes(layout, 0)


class EpochAnnouncer:
    """Rank 0's connection to the users' loops: it announces the ends of epochs, and receives what they logged.

    `transport` is the group of all ranks, and `workers` are the peer ids of the workers in it.
    """

    #: How often `resume` has all ranks agree.
    AGREEMENTS = 3

    def __init__(self, transport: Transport, workers: Sequence[int], loop: Loop, layout: Layout) -> None:
        self._transport = transport
        self._loop = loop
        self._memory = transport.alloc(_message_bytes(loop, layout))
        self._centre = None if loop.shares_weights else Arena(layout, 0, self._memory)
        self._notices = {peer: transport.channel(peer, tags.EPOCH_ENDS, HEADER_BYTES) for peer in workers}
        self._blobs = {peer: BlobChannel(transport, peer, tag=tags.EPOCH_REPORTS) for peer in workers}

    async def resume(self, restored: RestoredCheckpoint, finished: str | None) -> None:
        """Send each loop its part of a checkpoint. Whatever a worker has not saved is taken from the first worker.

        Raises:
            Finished: On every rank, if there is a reason why the run is `finished`.
            OptionsError: On every rank, if the checkpoint does not fit the loop.
        """
        first = await run_on_all(self._transport, partial(_read_first_state, restored))
        self._loop.objects.warn_of_other_settings(first["objects"])
        centre = restored.master.get("stepper", restored.master)
        common = {"weights": {name: centre[name] for name in ("vector", "buffers", "counters")}}
        for number, channel in enumerate(self._blobs.values(), 1):
            own = first
            if number > 1:
                own = _read_state(restored, number) or {**first, "logs": {}, "recent_logs": {}}
            own["objects"] = first["objects"] | own["objects"]
            await channel.send_tree({**own, **common, "epoch": restored.epochs_closed})
        await raise_on_all(self._transport, None)
        await raise_on_all(self._transport, Finished(finished) if finished else None)

    async def end_epoch(self, arena: Arena) -> list[Tree]:
        """Tell the workers that an epoch has ended with the weights in `arena`; returns their reports.

        If the workers share their weights, `arena` gets what the first one's loop makes of them meanwhile.
        """
        if self._centre is not None:
            self._centre.vector.copy_(arena.vector)
            self._centre.buffers.copy_(arena.buffers)
            self._centre.counters.copy_(arena.counters)
        for peer in self._blobs:
            self._notices[peer].send(Header(Kind.WEIGHTS, nbytes=len(self._memory)), self._memory)
        reports = await self._receive_all()
        if reports:
            for name, values in reports[0]["weights"].items():
                getattr(arena, name).copy_(values)
        return reports

    async def begin_epoch(self, stops: bool) -> bool:
        """Tell the workers whether training `stops` here; returns True if so, or if one of the loops then ends."""
        for channel in self._blobs.values():
            with suppress(PeerLost):
                await channel.send_tree(stops)
        return stops or any(await self._receive_all())

    async def _receive_all(self) -> list[Tree]:
        answers = []
        for peer, channel in list(self._blobs.items()):
            try:
                answers.append(await channel.receive_tree(f"rank {peer}"))
            except PeerLost:  # the coordinator finds that out on its own channels
                del self._blobs[peer]
        return answers


def _read_state(restored: RestoredCheckpoint, number: int) -> Tree | None:
    if worker_file(number) not in restored.checkpoint.manifest["files"]:
        return None
    return restored.checkpoint.read_tree(worker_file(number))["computing"].get("loop")


def _read_first_state(restored: RestoredCheckpoint) -> Tree:
    numbers = range(1, restored.history["ranks"])
    state = next(filter(None, map(partial(_read_state, restored), numbers)), None)
    if state is None:
        folder = restored.checkpoint.folder
        raise OptionsError(f"--restore: {folder} is not from a loop with nnlo.init(): name another folder")
    return state


class PausingWorker(Protocol):
    """What the end of an epoch needs of a worker's engine; see `LoopEngine`."""

    async def hand_over(self, stage: Stage) -> None: ...
    def use_weights(self, arena: Arena) -> AbstractContextManager[None]: ...
    async def end_epoch(self) -> dict[str, Tensor]: ...
    def begin_epoch(self) -> None: ...


class EpochFollower:
    """A worker's connection to the `EpochAnnouncer`: it pauses for the loop when an epoch ends.

    The worker's engine sets `engine` when it is built.
    """

    engine: PausingWorker

    def __init__(self, transport: Transport, loop: Loop, layout: Layout) -> None:
        coordinator = transport.peers[tags.MASTER]
        self._transport = transport
        self._loop = loop
        self._layout = layout
        self._state_within_epoch: dict[str, Any] | None = None
        self._notices = transport.channel(coordinator, tags.EPOCH_ENDS, _message_bytes(loop, layout))
        self._notices.post_recv()
        self._blobs = BlobChannel(transport, coordinator, tag=tags.EPOCH_REPORTS)

    async def resume(self, module: nn.Module) -> None:
        """Receive and load the loop's part of a checkpoint. The worker's role restores its own state later."""
        await raise_on_all(self._transport, None)
        state = await self._blobs.receive_tree("the checkpoint")
        _, fault = try_call(partial(self._load, module, state))
        await raise_on_all(self._transport, fault)
        await raise_on_all(self._transport, None)

    def _load(self, module: nn.Module, state: dict[str, Any]) -> None:
        loop = self._loop
        loop.objects.load_state_dict(state["objects"])
        ValidationModel(module, self._layout).load_state_dict(state["weights"])
        loop.epoch = state["epoch"]
        loop.is_resumed = True
        loop.logs = copy.deepcopy(state["logs"])
        loop.recent_logs = copy.deepcopy(state.get("recent_logs", {}))
        loop.has_pending_gradients = "gradients" in state
        for parameter, gradient in zip(module.parameters(), state.get("gradients", ()), strict=False):
            parameter.grad = None if gradient is None else gradient.to(parameter.device, copy=True)
        if "random" in state:
            set_random_state(state["random"])
        else:
            self._state_within_epoch = state

    async def begin_first_epoch(self, module: nn.Module) -> None:
        """Let the loop run up to its first batch.

        A checkpoint from within an epoch has the effects of that code already, such as the step of a scheduler. So it
        is loaded once more afterwards.
        """
        await self._loop.hand_over(Stage.EPOCH_BEGIN)
        if self._state_within_epoch is not None:
            self._load(module, self._state_within_epoch)
            self._state_within_epoch = None

    async def wait(self, transport: Transport, sources: Sequence[Waitable]) -> list[Waitable]:
        """Wait for `sources` as `Transport.wait` does, and pass the end of an epoch if rank 0 announces one."""
        while True:
            ready = await transport.wait([*sources, self._notices])
            if ready != [self._notices]:
                return [source for source in ready if source is not self._notices]
            self._notices.recv_header()
            await self._pass_epoch()

    async def _pass_epoch(self) -> None:
        loop = self._loop
        use_centre: Callable[[], AbstractContextManager[None]] = nullcontext
        if not loop.shares_weights:
            use_centre = partial(self.engine.use_weights, Arena(self._layout, 0, self._notices.incoming))
        follows_centre = loop.stepping is Stepping.SENT  # the reply with these weights comes only after the pause
        loop.use_centre = nullcontext if follows_centre else use_centre
        rate = read_rate(loop.objects.optimizers[0])
        during_pause = use_centre if follows_centre else nullcontext
        with during_pause():
            weights = await self.engine.end_epoch()
            report = {"logs": read_logs(loop.logs), "lr": rate, "stops": loop.wants_stop, "weights": weights}
            await self._blobs.send_tree(report)
            loop.logs = {}
            loop.epoch += 1
            loop.is_leaving = False
            self._notices.post_recv()
            self.engine.begin_epoch()
            if not await self._blobs.receive_tree("rank 0"):
                await self.engine.hand_over(Stage.EPOCH_BEGIN)
                await self._blobs.send_tree(loop.wants_stop)
        loop.use_centre = nullcontext
