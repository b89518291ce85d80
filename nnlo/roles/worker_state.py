"""Saves the state of a worker of a server algorithm for a checkpoint, and restores it."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from nnlo.comm.messages import Flag, Header, Kind
from nnlo.data.scheduler import BatchSpan
from nnlo.roles.blob_channel import BlobChannel
from nnlo.roles.kept import algorithm_state_dict, load_algorithm_state, split_replicated
from nnlo.training.checkpoint.parcel import deserialize, serialize

if TYPE_CHECKING:
    from nnlo.roles.worker import Worker


class WorkerState:
    """Everything that the next update of `worker` depends on, except for what rank 0 or the first reply tells it."""

    def __init__(self, worker: Worker, parcels: BlobChannel) -> None:
        self._worker, self._parcels, self._forgets = worker, parcels, False

    async def show(self, owed: bool) -> None:
        """Send the state to rank 0."""
        await self._parcels.send(serialize(await self.state_dict(owed)))

    async def state_dict(self, owed: bool) -> dict[str, Any]:
        worker = self._worker
        worker.computing.flat.gather(worker.up.counters)
        return {
            "algorithm": split_replicated(
                algorithm_state_dict(worker.algorithm, worker.state, worker.update), worker.algorithm.alike
            )[0],
            "x": None if worker.algorithm.follows else worker.x,
            "compressor": worker.compressor and worker.compressor.state,
            "buffers": worker.up.buffers,
            "counters": worker.up.counters,
            "computing": await worker.computing.state_dict(),
            "version": worker.version,
            "factor": worker.factor,
            "held": worker.held is not None,
            "owed": owed,
            "waits": worker.waits,
        }

    async def received(self) -> dict[str, Any] | None:
        """This worker's state from a checkpoint, sent by rank 0; None if the worker starts anew.

        Before that come the ranges of batches that it has to compute and the state that all workers share: they are
        restored here.
        """
        told = deserialize(await self._parcels.receive_all(), "the checkpoint")
        for dealt in told["ranges"]:
            self._worker.computing.add(BatchSpan(*dealt))
        load_algorithm_state(self._worker.state, told["alike"])
        self._forgets = self._worker.algorithm.reply_is_move and not told["moves"]
        return deserialize(await self._parcels.receive_all(), "the checkpoint") if told["own"] else None

    async def load_state_dict(self, saved: dict[str, Any], reply: Header) -> None:
        """Restore the state after the first reply, which may stand in for one that was held at the checkpoint."""
        worker = self._worker
        if saved["x"] is not None:
            worker.x.copy_(saved["x"])
        load_algorithm_state(worker.state, saved["algorithm"])
        if worker.compressor:
            worker.compressor.state = saved["compressor"]
        worker.up.buffers.copy_(saved["buffers"])
        worker.computing.flat.write_counters(saved["counters"])
        await worker.computing.load_state_dict(saved["computing"])
        worker.version, worker.factor = saved["version"], saved["factor"]
        kind = reply.kind if worker.algorithm.reply_is_move else Kind.REPLY
        worker.held = replace(reply, kind=kind, flags=Flag.NONE, count=0) if saved["held"] else None
        worker.waits = saved["waits"]
        if self._forgets:
            worker.algorithm.start(worker.x, worker.weights.vector, worker.state)
