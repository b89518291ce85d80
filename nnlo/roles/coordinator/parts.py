"""The parts that rank 0 builds in every exchange pattern."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from nnlo.checkpoint.checkpointer import Checkpointer
from nnlo.data.scheduler import BatchScheduler
from nnlo.reporting.loggers.progress import ProgressLogger
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.accounting import StepRecorder, UpdateFilter
from nnlo.roles.coordinator.failures import FailureDetector
from nnlo.roles.coordinator.step_log import StepLog
from nnlo.roles.heartbeats import HeartbeatReceiver
from nnlo.training.recorder import EpochRecorder
from nnlo.validation.scheduler import ValidationScheduler


@dataclass(frozen=True, kw_only=True)
class CoordinatorParts:
    """What builds each part of rank 0. A custom loop gives its own builders, which take the defaults' arguments."""

    recorder: Callable[..., EpochRecorder] = EpochRecorder
    step_recorder: Callable[..., StepRecorder] = StepRecorder
    update_filter: Callable[..., UpdateFilter] = UpdateFilter
    step_log: Callable[..., StepLog] = StepLog
    failure_detector: Callable[..., FailureDetector] = FailureDetector
    validation: Callable[..., ValidationScheduler] = ValidationScheduler
    checkpointer: Callable[..., Checkpointer] = Checkpointer
    batch_scheduler: Callable[..., BatchScheduler] = BatchScheduler
    progress: Callable[..., ProgressLogger] = ProgressLogger
    #: A custom loop's, which its `validation` reads.
    script_heartbeats: HeartbeatReceiver | None = None


def find_parts(context: RankContext) -> CoordinatorParts:
    """Return the parts of the custom loop that `context` belongs to, or else the defaults."""
    return context.loop_parts or CoordinatorParts()
