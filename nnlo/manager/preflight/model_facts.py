"""Finds the facts about the model: from Keras' `compile()`, by probing its steps, or by assumption."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial

import torch
from torch import nn

from nnlo.adapter import adapter_of
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.plan import ProbeBatch, TrainingDataPlan, ValidationDataPlan
from nnlo.errors import OptionsError
from nnlo.manager.data_probe import read_first_batch
from nnlo.manager.data_setup.readers import unsharded_copy
from nnlo.manager.setup.division.replay import Recording, WholeGroup
from nnlo.manager.setup.division.samples import count_global_batch
from nnlo.manager.setup.own_model import forbid_original
from nnlo.manager.setup.probe import NO_FACTS, ModelFacts, StepFacts, probe_training, probe_validation, repeat_samples
from nnlo.model.checks import ModelError
from nnlo.model.inspect.old_views import OLD_VIEW_FAULT, OldViews
from nnlo.model.inspect.state import SavedState, list_declared
from nnlo.model.sync_norm.layers import SyncNorms, list_norms
from nnlo.tensors.flat import StateChanges, is_all_finite
from nnlo.tensors.named import is_persistent
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.sums import find_summed_scores


def follow_keras(job: JobPlan, module: nn.Module, sample: ProbeBatch | None, warns: bool) -> JobPlan:
    """Return the job with the loss, the metrics and the optimizer that follow from a Keras model's `compile()`."""
    sample = sample or read_first_batch(unsharded_copy(job))  # every rank needs a batch
    assert sample is not None
    return adapter_of(module).adapt_job(job, sample, warns)


async def probe_model(
    transport: Transport,
    job: JobPlan,
    state: SavedState,
    train: TrainingDataPlan,
    val: ValidationDataPlan | None,
    old_views: OldViews,
) -> ModelFacts:
    """Try the training step on workers, and the validation step on rank 0. Raises OptionsError on every rank."""
    is_worker = job.topology.nodes[transport.rank].worker > 0

    def try_training() -> ModelFacts:
        if not is_worker or train.sample is None:
            return NO_FACTS
        with forbid_original(job, transport.rank), old_views.watch():
            return _probe_part_or_batch(job, state, train)

    def try_validation(label_name: str | None) -> StepFacts | None:
        if val is None and not job.config.training.model_accuracy:
            return None
        sample = (val and val.sample) or train.sample
        stands_in = is_worker and val is not None and val.sample is None  # rank 0 has not run a generator
        if sample is None or not (transport.rank == 0 or stands_in):
            return None
        try:
            with SavedState(state.module) as validated, old_views.watch():
                found = probe_validation(job, validated, sample, label_name)
                summed = find_summed_scores(job, state.module, found, val, sample) if val else []
                return replace(found, summed_scores=summed)
        except ModelError as error:
            raise OptionsError(f"in validation, with eval mode, {error}") from error
        except OptionsError as error:
            raise OptionsError(f"--val-data: {error}") from error

    facts = await run_on_all(transport, try_training)
    names = await all_gather_object(transport, facts.training and facts.training.label_name)
    label_name = next((name for name in names if name is not None), None)
    validation = await run_on_all(transport, partial(try_validation, label_name))
    await raise_on_all(transport, OptionsError(OLD_VIEW_FAULT) if old_views.is_any_used else None)
    return replace(facts, validation=validation)


def _probe_part_or_batch(job: JobPlan, state: SavedState, train: TrainingDataPlan) -> ModelFacts:
    """Try the training step on a worker's part. A loss that will get the global batch may need that many samples."""
    assert train.sample is not None
    # Parameters without a gradient are exempt from weight decay where the marks of missing gradients do not reach the
    # optimizer. In a checkpoint of format 1, they have groups of their own in any mode.
    spec = job.torch_optimizer
    may_resume = job.config.checkpoints.source is not None
    finds_unused = spec is not None and (not job.algorithm.keeps_missing or (spec.is_flat and may_resume))
    try:
        return probe_training(job, state, train.sample, finds_unused)
    except OptionsError as error:
        samples = count_global_batch(job, train)
        if job.divides_batches and job.syncs_plain_norms and list_norms(state.module, includes_plain=True):
            # Unlike torch's layer, a synchronised layer takes a single row, such as the only flagged row of a part.
            with suppress(OptionsError), SyncNorms(state.module, WholeGroup(Recording(), samples), True).synchronize():
                return probe_training(job, state, train.sample, finds_unused)
        whole = repeat_samples(train.sample, state.module, samples) if job.divides_batches else None
        if whole is None:
            raise
        try:
            facts = probe_training(job, state, whole, finds_unused)
        except OptionsError:
            raise error from None
        assert facts.training is not None
        return replace(facts, training=replace(facts.training, failure_on_part=str(error)))


def assume_facts(module: nn.Module) -> ModelFacts:
    """Return the facts for a custom loop, whose step nnlo cannot try.

    Training presumably changes what the model declares, and its persistent buffers, except for buffers that look like
    masks (boolean, sparse or not finite).
    """
    changing = list_declared(module)
    for name, buffer in module.named_buffers():
        is_mask = buffer.dtype is torch.bool or buffer.is_sparse or not is_all_finite(buffer)
        if is_persistent(module, name) and not is_mask:
            changing.add(name)
    return ModelFacts(changes=StateChanges(frozenset(changing)))
