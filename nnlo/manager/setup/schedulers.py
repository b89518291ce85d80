"""Lets the job use the learning-rate schedulers that the user's optimizer function returns."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from torch import nn
from torch.optim import Optimizer

from nnlo.adapter import adapter_of
from nnlo.combinations import SCHEDULER
from nnlo.errors import OptionsError
from nnlo.manager.facts import check_facts
from nnlo.optim import OptimizerSpec
from nnlo.optim.module_optimizer import explain_creation
from nnlo.optim.optimizer_set import as_list
from nnlo.optim.scheduler_config import SchedulerConfig, split_schedulers
from nnlo.optim.user_function import undo_changes
from nnlo.optim.wrappers import named_optimizers
from nnlo.runtime.rng import isolated_rng
from nnlo.torch_compat import mark_stepped
from nnlo.training.job import Job


def adopt_schedulers(job: Job, module: nn.Module) -> Job:
    """Return the job, set to use any learning-rate schedulers that the user's optimizer function returns.

    Raises:
        OptionsError: If the function fails, or the job has another scheduler or rate.
    """
    spec = job.torch_optimizer
    if spec is None or spec.kind is not None:
        return job
    _, configs = _call_function(job, spec, module)
    check_facts(job, {SCHEDULER: bool(configs or job.scheduler)})
    if not configs:
        return job
    if job.scheduler is not None:
        raise OptionsError(f"optimizer '{spec.name}' returns a scheduler, and the run has another: drop one of them")
    if "lr" in spec.settings:
        raise OptionsError(
            f"optimizer '{spec.name}' returns a scheduler: drop --lr, and set the learning rate in that function"
        )
    interval = "step" if any(config.interval == "step" for config in configs) else "epoch"
    if job.config.scheduler_interval == "step" and interval != "step":
        raise OptionsError(f"optimizer '{spec.name}' returns the interval 'epoch': drop --scheduler-interval step")
    scheduler = partial(_create_schedulers, job, spec, module)
    return replace(job, scheduler=scheduler, config=replace(job.config, scheduler_interval=interval))


def _call_function(job: Job, spec: OptimizerSpec, module: nn.Module) -> tuple[list[Any], list[SchedulerConfig]]:
    function = spec.source or job.builder.get_optimizer
    if function is None or job.kind.is_loop or adapter_of(module).is_keras:
        return [], []
    with explain_creation(spec.name), undo_changes(module), isolated_rng(job.seed):
        optimizers, configs = split_schedulers(spec.name, function(module))
    for config in configs:
        config.interval = config.interval or job.config.scheduler_interval
    return as_list(optimizers), configs


def _create_schedulers(job: Job, spec: OptimizerSpec, module: nn.Module, target: Optimizer) -> list[SchedulerConfig]:
    """Call the user's optimizer function again; return its schedulers, rewired to `target`'s parameter groups."""
    optimizers, configs = _call_function(job, spec, module)
    own_groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    shared = {}
    for group, own in zip(target.param_groups, own_groups, strict=True):
        group.update({key: value for key, value in own.items() if key == "lr" or key not in group})
        shared[id(own)] = group
    for optimizer in optimizers:
        for part in named_optimizers(optimizer).values():
            part.param_groups[:] = [shared.get(id(own), own) for own in part.param_groups]
            vars(part).get("state", {}).clear()
            mark_stepped(part)
    return configs
