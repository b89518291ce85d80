"""Adapts `--scale auto` to the job's data and model, and warns if the data are too few for the workers."""

from __future__ import annotations

import math

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from nnlo.algos.scaling import ENOUGH_STEPS, FEW_WORKERS, MANY_WORKERS
from nnlo.data.plan import TrainingDataPlan
from nnlo.logs import LOG
from nnlo.model import ModelPytorch, user_code
from nnlo.optim import OptimizerSpec
from nnlo.optim.spec import MODEL_OPTIMIZER
from nnlo.options import build_options
from nnlo.tensors.named import parameter_dtype
from nnlo.text.formatting import pluralize
from nnlo.training.config.core import OptimizerArguments, optimizer_settings, option_aliases
from nnlo.training.plan.job_plan import JobPlan


def fit_scale(job: JobPlan, data: TrainingDataPlan, module: nn.Module) -> JobPlan:
    """Return the job with `--scale auto` resolved for the batch count and the model. Raises OptionsError."""
    if job.auto_scale is None or job.auto_scale.keeps_rate:
        return job
    optimizer = _find_model_optimizer(job, module)
    # The width is estimated from the largest weight of any layer but embeddings. The shapes are no help, since torch
    # and Keras order the dimensions differently.
    layers = [part for part in module.modules() if not isinstance(part, nn.Embedding | nn.EmbeddingBag)]
    sizes = [weights.numel() for layer in layers for weights in layer.parameters(recurse=False) if not is_lazy(weights)]
    return job.choose_scale(job.auto_scale.earlier, data.batches, optimizer, width=math.sqrt(max([1, *sizes])))


def _find_model_optimizer(job: JobPlan, module: nn.Module) -> OptimizerSpec | None:
    """Return the model's default optimizer if `--scale auto` may use it in place of the workers' SGD, else None."""
    if job.optimizer is not None or job.is_optimizer_chosen or job.topology.workers <= FEW_WORKERS:
        return None
    if parameter_dtype(module) not in (torch.float32, torch.float64):  # Adam's squares would underflow, or stall
        return None
    defaults = job.builder.source.defaults if isinstance(job.builder, ModelPytorch) else {}
    with user_code("param_groups()"):
        if "optimizer" not in defaults and job.builder.param_groups(module) is not None:  # they may be meant for SGD
            return None
    aliases = option_aliases()
    arguments = build_options(OptimizerArguments, {aliases.get(name, name): value for name, value in defaults.items()})
    if arguments.optimizer in ("lbfgs", MODEL_OPTIMIZER):
        return None
    return OptimizerSpec.of(arguments.optimizer, optimizer_settings(arguments))


def warn_of_few_batches(job: JobPlan, batches: int) -> None:
    """Warn if `batches` per epoch leave some workers idle, or if many workers leave the run too few steps."""
    workers = job.topology.workers
    if workers <= FEW_WORKERS or job.data.is_full_batch or job.splits_batches:
        return
    batches_per_step = job.algorithm.sync_every if job.algorithm.sends_gradient else 1
    enough = batches
    if job.rounds is None:
        steps_per_epoch = -(-ENOUGH_STEPS // job.epochs)
        if steps_per_epoch > 1:  # the last step of an epoch may be a partial one
            enough = (batches - 1) // ((steps_per_epoch - 1) * batches_per_step)
    if workers <= batches and (workers <= enough or workers < MANY_WORKERS):
        return
    steps = job.rounds or job.epochs * -(-batches // (workers * batches_per_step))
    LOG.warning(
        "the data are too few for %d workers: an epoch has %s, and the run %s: start at most %s, or lower --batch",
        workers, pluralize(batches, "batch"), pluralize(steps, "step"),
        pluralize(min(batches, max(FEW_WORKERS, enough)), "worker"),
    )  # fmt: skip
