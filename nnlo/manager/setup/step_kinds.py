"""Adapts the algorithm and exchange plan to manual optimization, optimizers with a closure, and `--batch all`."""

from __future__ import annotations

from torch import nn

from nnlo.adapter import adapter_of
from nnlo.algos import Algorithm
from nnlo.algos.allreduce import Allreduce, AllreduceOptions
from nnlo.combinations import MANUAL
from nnlo.data.plan import TrainingDataPlan
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.manager.facts import check_facts, describe_steps
from nnlo.model.manual.trial import TrialStep
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.optimizer_set import OptimizerSet
from nnlo.roles.compute.compiled import require_compiler
from nnlo.roles.plan import ExchangePlan, StepKind
from nnlo.topology import Node
from nnlo.torch_compat import BATCH_NORMS
from nnlo.training.plan.job_plan import JobPlan


def plan_steps(
    job: JobPlan, plan: ExchangePlan, model: OptimizedModel, module: nn.Module, data: TrainingDataPlan, node: Node
) -> tuple[Algorithm, ExchangePlan]:
    """Return the algorithm and its plan, adapted to manual optimization, a closure or `--batch all`, if used.

    `model` gets the optimizers of a manual step. Raises OptionsError if the mode or an option rules such steps out.
    """
    check_facts(job, describe_steps(job, model))
    if job.config.devices.compile and node.worker:
        require_compiler(module)
    algorithm = job.algorithm
    kind = StepKind.CLOSURE if model.needs_closure else StepKind.GRADIENT
    if isinstance(job.loss.step.training, TrialStep):
        kind = StepKind.MANUAL
        algorithm = _prepare_manual_step(job, job.loss.step.training, model, node.worker > 0 and data.sample is None)
    elif model.needs_closure:  # with one worker, plain allreduce steps exactly like Downpour
        algorithm = Allreduce(AllreduceOptions(sync_every=job.algorithm.sync_every))
    if job.data.is_full_batch:
        size = job.data.batch_size
        has_batch_norm = any(isinstance(part, BATCH_NORMS) for part in module.modules())
        if node.rank == 0 and has_batch_norm and data.samples > size and not job.config.ranks.micro_batch:
            LOG.warning("--batch all: BatchNorm normalises each micro-batch of %d samples by itself", size)
        # A step takes a whole epoch: one batch more than a generator can yield, so that a round sees its end.
        algorithm = Allreduce(AllreduceOptions(sync_every=min(max(data.epoch_batches), data.samples + 1)))
    elif kind is StepKind.GRADIENT:
        return algorithm, plan
    return algorithm, ExchangePlan.of(algorithm, job.topology.workers, kind)


def list_fixes_for_pausing(plan: ExchangePlan) -> list[str]:
    """Return what the user has to change before the step can block in a collective, such as `nnlo.gather`."""
    return ["choose an optimizer that needs no closure"] if plan.step is StepKind.CLOSURE else []


def shares_weights(job: JobPlan, plan: ExchangePlan) -> bool:
    """Return whether the gradient of a worker has to count even though its labels have no weight.

    A weighted mean of gradients would drop it, so each worker needs the weight of the global batch for its loss.
    """
    is_one_round = isinstance(job.algorithm, Allreduce) and job.algorithm.sync_every == 1 and job.topology.workers > 1
    has_parts = job.batch_parts > 1 if job.divides_batches else is_one_round
    return job.loss.has_weightless_terms and has_parts and plan.step is StepKind.GRADIENT


def _prepare_manual_step(job: JobPlan, step: TrialStep, model: OptimizedModel, lacks_samples: bool) -> Algorithm:
    spec = job.torch_optimizer
    assert spec is not None
    module = model.module
    model.optimizers = OptimizerSet(spec.name, step.create_optimizers, model, spec.clip)
    if job.algorithm.worker_optimizer is not None:
        job.algorithm.rate = model.optimizers.lr
        return job.algorithm
    if lacks_samples:
        raise OptionsError(
            f"{MANUAL} does not work with a worker that has no samples at all: start fewer workers, or give "
            "--mode local"
        )
    if job.topology.workers > 1 and any(map(adapter_of(module).shares_model, job.built_modules.values())):
        raise OptionsError(
            f"{MANUAL} does not work with one Keras model for several workers in one process: use mpirun, or give "
            "--mode local"
        )
    return Allreduce(AllreduceOptions(sync_every=1))
