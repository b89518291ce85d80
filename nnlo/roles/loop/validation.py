"""Rank 0's sync points with a user's own loop: it waits for the loops where it would otherwise validate."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nnlo.comm.base import Transport
from nnlo.errors import TrainingError
from nnlo.roles.context import RankContext
from nnlo.roles.validation.scheduler import TrainingProgress, ValidationScheduler
from nnlo.training.job import Job
from nnlo.training.loop.handover import merge_logs


class LoopValidation(ValidationScheduler):
    """Adds what the loops have logged to each epoch's entry; names that begin with val_ also make a validation."""

    def __init__(self, transport: Transport, job: Job, context: RankContext, *arguments: Any) -> None:
        super().__init__(transport, job, context, *arguments)
        assert job.loop is not None and context.announcer is not None
        self._monitored = job.loop.monitored
        self._announcer = context.announcer
        self._controller.awaits_validation = True
        self._has_stopped = False

    async def run_sync_point(self, progress: TrainingProgress, is_preempted: Callable[[], bool] | None = None) -> bool:
        await super().run_sync_point(progress)
        return self._has_stopped

    async def _advance(self, progress: TrainingProgress, finished: bool) -> None:
        if not self.sync_points.advance(progress.samples_done, progress.batches_done, finished) or self._has_stopped:
            return
        entry = self._close_epoch(self.sync_points.epochs_closed, progress)
        reports = await self._announcer.end_epoch(progress.arena)
        if reports:
            entry["lr"] = reports[0]["lr"]
        entry.update(merge_logs([report["logs"] for report in reports]))
        if reports and (unlogged := [name for name in self._monitored if name not in entry]):
            raise TrainingError(
                f"an option or a callback follows '{unlogged[0]}', which the loop has not logged in epoch "
                f"{entry['epoch']}: call run.log({unlogged[0]}=...) in every epoch"
            )
        if self._callbacks.callbacks:
            self.model.copy_from(progress.arena)
        self._publish_logged(entry)
        stops = finished or self._stop_request.stop_training or any(report["stops"] for report in reports)
        self._has_stopped = await self._announcer.begin_epoch(stops)

    def _publish_logged(self, entry: dict[str, Any]) -> None:
        before = self._controller.control
        results = {name: value for name, value in entry.items() if name.startswith("val_")}
        with self._controller.follow_callbacks():
            if results:
                validation = {name: entry[name] for name in ("samples", "epoch", "seconds")} | results
                self._history["validations"].append(validation)
                self._callbacks.on_test_end(validation)
            self._publish_epoch(entry)
        control = self._controller.control
        if (control.groups, control.frozen) != (before.groups, before.frozen):
            raise TrainingError("a callback has changed the optimizer or frozen parameters: do that in your loop")
