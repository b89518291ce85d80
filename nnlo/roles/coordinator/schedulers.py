"""Builds the learning rate schedulers of a job on rank 0, and checks that they can work."""

from __future__ import annotations

from nnlo.checkpoint.scheduler_state import SchedulerState
from nnlo.errors import OptionsError
from nnlo.model.user_code import user_code
from nnlo.optim.scheduler_config import SchedulerConfig
from nnlo.optim.wrappers import drives_any
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.idle_optimizer import IdleOptimizer
from nnlo.storage.serialize import serialize
from nnlo.training.metric_monitor import MeasuredNames, known_mode
from nnlo.training.plan.job_plan import JobPlan


def build_schedulers(job: JobPlan, context: RankContext, idle: IdleOptimizer) -> list[SchedulerConfig]:
    """The job's schedulers, built for the idle optimizer. Raises OptionsError if one cannot work."""
    if job.scheduler is None:
        return []
    with user_code("scheduler"):
        built = job.scheduler(idle.optimizer)
    if isinstance(built, list) and built and isinstance(built[0], SchedulerConfig):
        configs = built
    elif drives_any(built, [idle.optimizer]) and hasattr(built, "step"):
        configs = [SchedulerConfig(built, job.scheduler_interval)]
    else:
        raise OptionsError("scheduler: the function must return an lr_scheduler for the optimizer that it is given")
    for config, (_, _, interval) in zip(configs, job.schedulers.scheduler_intervals, strict=False):
        config.interval = interval
    for config in configs:
        config.monitor = _find_monitor(job, context, config) if config.is_plateau else None
    return configs


def track_schedulers(job: JobPlan, schedulers: list[SchedulerConfig]) -> list[SchedulerState]:
    """What saves and loads each scheduler. A state that no checkpoint can hold fails here, before the training."""
    with user_code("scheduler, state_dict"):
        states = [SchedulerState(config.scheduler) for config in schedulers]
        if job.config.checkpoints.checkpoint:
            serialize([state.state_dict() for state in states])
    return states


def _find_monitor(job: JobPlan, context: RankContext, config: SchedulerConfig) -> str:
    """What a plateau scheduler follows: by default the loss or, in mode "max", the first score."""
    if config.interval == "step":
        raise OptionsError("a plateau scheduler is stepped by epoch: drop the scheduler interval 'step'")
    if config.monitor is not None:
        known = list(job.metric_names)
        if context.val_data:
            known += [f"val_{name}" for name in job.validation_names]
        if config.monitor not in known:
            raise OptionsError(f"the scheduler's monitor is '{config.monitor}': choose one of {', '.join(known)}")
        return config.monitor
    maximizes = getattr(config.scheduler, "mode", None) == "max"
    measured = MeasuredNames(job.metrics, False, job.loss.step)
    names = job.validation_names if context.val_data else job.metric_names
    scores = [name for name in names if known_mode(name, measured) != "min"]
    if maximizes and not scores:
        raise OptionsError(
            "scheduler: ReduceLROnPlateau(mode='max') has no metric to follow: give a metric such as acc"
        )
    name = scores[0] if maximizes else "loss"
    return f"val_{name}" if context.val_data else name
