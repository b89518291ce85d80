"""Describes the model for its optimizer, and tries the optimizer's step before the training."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import nn

from nnlo.adapter import WrappedOptimizer, adapter_of
from nnlo.combinations import GROUPS, TORCH_OPTIMIZER
from nnlo.errors import OptionsError
from nnlo.manager.facts import check_facts
from nnlo.manager.setup.agree import Agreement
from nnlo.model import user_code
from nnlo.model.manual.trial import TrialStep
from nnlo.optim import OptimizerSpec, groups_of
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.module_optimizer import ModuleOptimizer, NeedsClosure
from nnlo.runtime.memory import release_freed_memory
from nnlo.storage.serialize import SerializedTree
from nnlo.tensors.placement import HOST, device_of
from nnlo.training.plan.job_plan import JobPlan


def describe_for_optimizer(job: JobPlan, agreement: Agreement, module: nn.Module) -> OptimizedModel:
    """Try the optimizer; returns the model as optimizers see it. Raises OptionsError if the two do not fit."""
    layout = agreement.layout
    job.algorithm.wire(layout)
    with user_code("param_groups()"):
        wanted = groups_of(module, layout, job.builder.param_groups(module))
    model = OptimizedModel(wanted, module, layout, job.algorithm.keeps_missing, job.builder.get_optimizer)
    if job.kind.optimizer:
        model.optimizers = job.kind.optimizer
    spec = job.torch_optimizer
    is_function = spec is not None and spec.kind is None
    may_give_module = not job.kind.is_loop and not adapter_of(module).is_keras
    model.gives_module = is_function and may_give_module
    model.may_fuse = job.fuses_own_optimizer
    check_facts(job, {GROUPS: bool(model.groups), TORCH_OPTIMIZER: spec is not None})
    if spec is not None and (model.groups or not spec.is_flat) and not isinstance(job.loss.step.training, TrialStep):
        try:
            _try_optimizer(job, spec, model)
        except OptionsError:
            if model.gives_module or not may_give_module or device_of(module) == HOST:
                raise
            # The class has got copies on the host. If it needs a GPU, it steps the model itself, as its object would.
            model = replace(model, gives_module=True, needs_closure=False)
            _try_optimizer(job, spec, model)
    if spec is not None and spec.may_decay(model.groups):
        model.unused = agreement.unused
    release_freed_memory(layout.numel * layout.dtype.itemsize)  # what the trials have freed
    return model


def _try_optimizer(job: JobPlan, spec: OptimizerSpec, model: OptimizedModel) -> None:
    """Build the job's optimizer and try its step; notes in `model` if that needs a closure. Raises OptionsError."""
    optimizer = spec.build(torch.empty(model.layout.numel, dtype=model.layout.dtype, device="cpu"), model)
    job.algorithm.check_optimizer(optimizer.optimizer)
    function = spec.source or model.get_optimizer  # which may stand for an optimizer of Keras
    built = function.optimizer if isinstance(function, WrappedOptimizer) else optimizer.optimizer
    model.optimizer_name = spec.name if spec.kind else type(built).__name__.lower()
    model.optimizer_rate = optimizer.lr
    if not isinstance(optimizer, ModuleOptimizer):
        return
    model.steps_module = optimizer.borrows_parameters
    if job.algorithm.worker_optimizer is not None:
        job.algorithm.rate = optimizer.lr
    if optimizer.has_known_state:
        return
    try:
        optimizer.check_step()
    except NeedsClosure:
        if job.kind.is_loop:
            raise
        model.needs_closure = True
        _try_optimizer(job, spec, model)
        return
    if job.config.checkpoints.checkpoint is not None:
        with user_code(f"--checkpoint: the state of optimizer '{spec.name}'"):
            SerializedTree(optimizer.state_dict())
