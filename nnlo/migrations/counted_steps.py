"""Replays records up to version 0.14.0 whose Downpour steps nnlo had made synchronous for the user's learning rate.

A checkpoint of such a run is converted (see `chosen_steps.py`), but a replay has to take the very same steps. For
--rounds, a scheduler by steps, a warm-up in steps and the moving average, a step has counted as one round for every
`sync_every` of its batches. No fixed factor converts these counts, since the last step of an epoch may be short.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.checkpoint.store import MASTER_FILE
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.server.master import Master
from nnlo.roles.server.replies import Reply
from nnlo.roles.shards.master import ShardedMaster
from nnlo.storage.serialize import Tree


class CountingMaster(Master):
    """The master of a job that `counts_batches`."""

    _applied_batches = 0
    _rounds_before_step = 0

    @property
    def _rounds(self) -> int:
        return self._applied_batches // self.plan.sync_every

    def _next_step(self) -> list[int]:
        """The last step takes only as many updates as --rounds has room for."""
        senders = super()._next_step()
        if self.job.rounds is None or self._phase.is_stopping:
            return senders
        batches_left = self.job.rounds * self.plan.sync_every - self._applied_batches
        for number, peer in enumerate(senders, 1):
            batches_left -= self._pending[peer].count
            if batches_left <= 0:
                return senders[:number]
        return senders

    async def _finish_step(self, applied: Sequence[ReceivedUpdate], replies: Mapping[int, Reply | None]) -> None:
        self._rounds_before_step = self._rounds
        self._applied_batches += sum(update.header.count for update in applied)
        await super()._finish_step(applied, replies)

    def _end_step(self, is_applied: bool) -> None:
        rounds = self._rounds - self._rounds_before_step
        if rounds and self.job.config.ema is not None:
            self._update_average(self.job.config.ema**rounds)
        for _ in range(rounds):
            self.controller.end_step(has_stepped=True)
        self.controller.publish()

    def state_dict(self) -> Tree:
        """The checkpoints of a replay are like those of the recorded run, and are converted in the same way."""
        return {**super().state_dict(), "applied_batches": self._applied_batches}

    def _load_pattern_state(self, restored: RestoredCheckpoint) -> bool:
        stored = restored.checkpoint.read_tree(MASTER_FILE)
        self._applied_batches = stored.get("applied_batches", restored.rounds * self.plan.sync_every)
        return super()._load_pattern_state(restored)


class ShardedCountingMaster(CountingMaster, ShardedMaster):
    """The master of such a job with several servers."""
