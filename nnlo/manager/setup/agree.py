"""The step of the set-up in which the ranks merge what their trials have shown, and agree on the message layout."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial

from torch import nn

from nnlo.combinations import LOSES_MUTATION, MUTATION
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_and_broadcast, run_on_all
from nnlo.comm.base import Transport
from nnlo.errors import OptionsError
from nnlo.manager.facts import check_facts
from nnlo.manager.setup.probe import ModelFacts, StepFacts, adapt_to_facts
from nnlo.migrations.digests import adopt_earlier_layout, adopt_frozen_layout
from nnlo.model import Loss, Metric
from nnlo.model.batch_step import IGNORED_LABEL, BatchWeight
from nnlo.model.inspect.step_state import get_step_state
from nnlo.model.inspect.variables import Trait
from nnlo.model.manual.trial import TrialStep
from nnlo.model.running_statistics import find_norms
from nnlo.roles.plan import ExchangePlan
from nnlo.tensors.cuda_graphs import may_replay_graphs
from nnlo.tensors.flat import Layout, StateChanges
from nnlo.tensors.loss_modules import is_of_loss
from nnlo.tensors.named import compute_checksum, named_buffers
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.replay import FOLLOWS_BATCHES, read_recorded_run


@dataclass(frozen=True)
class Agreement:
    """What all ranks have agreed on, after each has tried its model."""

    loss: Loss  # like the `metrics`, adapted to what the step returns
    metrics: tuple[Metric, ...]
    weight_index: int | None  # which of an update's sums is its weight in means; None if that is its number of samples
    layout: Layout  # which parameters and buffers messages carry, and where
    unused: frozenset[str]  # the parameters that have got a gradient on no rank, if they were looked for
    calls_gather: bool  # whether the training step calls `nnlo.gather` on any rank
    changing_in_loss: tuple[str, ...]  # the buffers and the attributes of loss modules that training changes


async def agree(
    transport: Transport,
    job: JobPlan,
    plan: ExchangePlan,
    module: nn.Module,
    facts: ModelFacts,
    shares_loss: bool = False,
) -> Agreement:
    """Merge all ranks' `facts` about the model into one objective, one message layout and its `StepState`.

    Every rank must call this. It does not run the model. With `shares_loss`, rank 0 and the only worker use the very
    same buffers of the loss modules, so no message carries them. Raises OptionsError on every rank.
    """
    own = [step and asdict(step) for step in (facts.training, facts.validation)]
    own_traits = {name: traits.value for name, traits in facts.variables.items()}
    own_buffers = list(filter(is_of_loss, facts.changes.changing))
    gathered = await all_gather_object(transport, [*own, own_traits, own_buffers, facts.draws_globally])
    training_steps, validation_steps, traits, loss_buffers, draws = zip(*gathered, strict=True)
    training = [StepFacts(**step) for step in training_steps if step]
    validation = [StepFacts(**step) for step in validation_steps if step]
    variables = get_step_state(module)
    variables.follow(_merge_traits(traits))
    variables.draws_globally = any(draws)
    changing_in_loss = tuple(sorted(set(filter(is_of_loss, variables.traits)).union(*loss_buffers)))
    job = await run_on_all(transport, partial(_adapt_to_all, job, training, validation))
    layout = await _agree_on_layout(transport, job, plan, module, facts, shares_loss)
    layout = replace(layout, keeps_addresses=may_replay_graphs(module))
    if await _follows_batches(transport, job):
        layout = replace(layout, norms=tuple(slots for _, slots in find_norms(module, layout)))
    unused = frozenset.intersection(*[frozenset(step.unused) for step in training] or [frozenset()])
    calls_gather = any(step.calls_gather for step in training)
    return Agreement(job.loss, job.metrics, job.weight_index, layout, unused, calls_gather, changing_in_loss)


def _merge_traits(by_rank: Sequence[Mapping[str, int]]) -> dict[str, Trait]:
    merged: dict[str, Trait] = {}
    for own in by_rank:
        for name, traits in own.items():
            merged[name] = merged.get(name, Trait.NONE) | Trait(traits)
    return merged


async def _follows_batches(transport: Transport, job: JobPlan) -> bool:
    """Whether the running statistics are to follow each batch. With a single worker, they do anyway."""
    if job.topology.workers == 1 or job.splits_batches:  # the parts of a split batch count as one
        return False
    if record := job.config.replay.replay:
        return bool(await run_and_broadcast(transport, lambda: FOLLOWS_BATCHES in read_recorded_run(record).job_info))
    return job.algorithm.follows_batches


def _adapt_to_all(job: JobPlan, training: Sequence[StepFacts], validation: Sequence[StepFacts]) -> JobPlan:
    names = sorted({", ".join(["loss", *sorted(step.names)]) for step in training})
    if len(names) > 1:
        raise OptionsError(
            f"the step returns {names[0]} for one batch and {names[1]} for another: return the same for all"
        )
    if training:
        weights = [step.weight for step in training if step.weight != BatchWeight.SAMPLES]
        first = max(training, key=lambda step: step.reads_divisor)  # a batch without labels may lack the cross entropy
        facts = replace(first, weight=weights[0] if weights else BatchWeight.SAMPLES)
        facts = replace(facts, passes_features=all(step.passes_features for step in training))
        fits = all(step.fits_default_metrics for step in (*training, *validation))
        shown = max((*training, *validation), key=_rate_token_facts)
        facts = replace(facts, class_axis=shown.class_axis, unscored_label=shown.unscored_label)
        job = adapt_to_facts(job, replace(facts, fits_default_metrics=fits, pairing=shown.pairing))
    if validation:
        summed = tuple(sorted({name for step in validation for name in step.summed_scores}))
        job = job.with_step(validation_names=tuple(validation[0].names), summed_scores=summed)
        metrics = (replace(metric, validation_threshold=validation[0].threshold) for metric in job.metrics)
        job = job.add(metrics=tuple(metrics))
    return job


def _rate_token_facts(step: StepFacts) -> tuple[bool, bool, bool]:
    """How much a trial has shown of how to read the labels: a step may return none, and shapes may be ambiguous."""
    return step.class_axis is not None, step.unscored_label != IGNORED_LABEL, step.is_pairing_seen


async def _merge_changes(
    transport: Transport, job: JobPlan, plan: ExchangePlan, module: nn.Module, own: StateChanges, shares_loss: bool
) -> StateChanges:
    """Return what changes on any rank, or differs between ranks. Every rank must call this."""
    own_checksums = {name: compute_checksum(buffer) for name, buffer in named_buffers(module).items()}
    gathered = await all_gather_object(transport, [own_checksums, *map(sorted, (own.changing, own.exact, own.mutated))])
    checksums, *lists = zip(*gathered, strict=True)
    changing, exact, mutated = (frozenset(name for names in by_rank for name in names) for by_rank in lists)
    if isinstance(job.loss.step.training, TrialStep):  # whatever it changes in the weights is a part of its step
        mutated = frozenset()
    changing |= {name for other in checksums for name in other if other[name] != checksums[0].get(name)}
    # A step may reach a module on only some ranks, such as one for rank 0's plots.
    is_sent = {name: not shares_loss and all(name in own for own in checksums) for name in filter(is_of_loss, changing)}
    changing = frozenset(name for name in changing if is_sent.get(name, True))
    sends_mutations = (plan.sends_gradient or plan.mirrors_centre) and not plan.is_in_place
    return StateChanges(changing, exact, mutated, sends_mutations)


def _list_frozen_by_step(module: nn.Module) -> list[nn.Parameter]:
    """The parameters that a first step freezes."""
    return [flag.table.owner for flag in get_step_state(module).select(lambda traits: Trait.TRAINABLE in traits)]


async def _agree_on_layout(
    transport: Transport, job: JobPlan, plan: ExchangePlan, module: nn.Module, facts: ModelFacts, shares_loss: bool
) -> Layout:
    """Return the message layout, which includes each buffer that changes on any rank or differs between ranks.

    Every rank must call this; it raises OptionsError if their models differ. A run that continues a run which sent all
    buffers, as in stored format 1, keeps the earlier layout. So does a run whose layout was decided by a NaN in
    the first samples.
    """
    changes = await _merge_changes(transport, job, plan, module, facts.changes, shares_loss)
    layout = await run_on_all(transport, partial(Layout.of, module, changes))
    if job.earlier.stored_digest and job.earlier.stored_digest != layout.digest:
        layout = adopt_frozen_layout(module, changes, layout, job.earlier.stored_digest, _list_frozen_by_step(module))
    if job.stored_shapes == layout.shapes_digest:  # a constant that differs has changed, and the workers have saved it
        layout = replace(layout, earlier_digest=job.earlier.stored_digest)
    elif job.earlier.stored_digest and job.earlier.stored_digest != layout.digest:
        layout = adopt_earlier_layout(module, changes, layout, job.earlier.stored_digest, warns=transport.rank == 0)
    if job.earlier.stored_digest:
        earlier = await _merge_changes(
            transport, job, plan, module, facts.earlier_changes or facts.changes, shares_loss
        )
        if earlier != changes and (spoiled := Layout.of(module, earlier)).digest == job.earlier.stored_digest:
            layout = spoiled
    digests = await all_gather_object(transport, [layout.digest, len(job.sum_names), layout.describe_loss_buffers()])
    differing = [rank for rank, other in zip(transport.job_ranks, digests, strict=True) if other != digests[0]]
    if changes.mutated:
        loses = plan.replies_merged or (plan.pulls_first and plan.reply_into_weights)
        terms = {MUTATION: True, LOSES_MUTATION: loses, "parameter": min(changes.mutated)}
        await run_on_all(transport, partial(check_facts, job, terms))
    if differing:
        fault = f"rank {differing[0]} built a different model than rank {transport.job_ranks[0]}"
        await raise_on_all(transport, OptionsError(f"{fault}: build_model() must do the same everywhere"))
    return layout
