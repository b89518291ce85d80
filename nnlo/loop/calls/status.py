"""Tells `nnlo.evaluate` and `nnlo.predict` where a run stands."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from nnlo.loop.handover import Stage
from nnlo.loop.progress import Progress


class LoopStatus:
    """Implements `OpenLoop`."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._handover = progress.driver.handover

    @property
    def is_training(self) -> bool:
        return self._handover.is_training

    @property
    def has_ended(self) -> bool:
        return self._handover.stage is Stage.DONE

    @property
    def has_own_weights(self) -> bool:
        return self.is_training and not self._progress.rendezvous.is_lockstep

    @property
    def absent_ranks(self) -> Collection[int]:
        # From the first `prepare` on, a server waits there for the workers' next one, or serves.
        if self._handover.stage is Stage.SETUP and not self._progress.has_prepared:
            return ()
        return self._progress.driver.server_ranks

    def list_training_loaders(self) -> list[object]:
        return [source.loader for source in self._progress.state.iterators.sources.values() if source.trains]

    def is_beyond_others(self) -> bool:
        progress = self._progress
        lead = progress.state.iterators.lead
        if lead is None or not self.has_own_weights or progress.policy.counts_steps:
            return False
        if lead.prefetch_depth or lead.is_threaded:  # the shard is ahead of the script
            return False
        if not lead.shard.is_beyond_others:
            return False
        progress.end_pass_if_over()
        return progress.state.iterators.lead is not None

    def advance_messages(self) -> None:
        driver = self._progress.driver
        if self.is_training and driver.group and not driver.is_running:
            transport = driver.group.transport
            driver.ask(partial(transport.wait, [], transport.clock()))
