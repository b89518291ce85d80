"""Finds out whether the parts of a batch give the gradient and the buffers of the whole batch.

A worker computes a batch, and then its two parts: the work of two steps. If they differ, it tries whether the parts
add up, and then repeats the comparison, to rule out rounding and noise. Afterwards, the model, the random generators
and the variables that the user's code reads are as before.

The trial cannot tell if the step fails on the whole batch, if its loss is not finite, if it differentiates through
`nnlo.gather` or gives it lists of samples, if it writes to a NumPy array that has no copy (see `WriteGuard`), or if
the batches of a stream have no row for each sample. It is not made if the user's code refers to an iterator, as over a
second loader, which could not be restored. That counts as a fault, unless the loss gets the whole batch anyway.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Collection
from dataclasses import replace
from enum import StrEnum, auto
from typing import Any, NamedTuple

import torch
from torch import nn

from nnlo.data.loader import Batch
from nnlo.errors import describe_error
from nnlo.io_errors import raise_if_io_error, suppress_unless_io_error
from nnlo.manager.setup.division.comparison import Deviations, Quantity
from nnlo.manager.setup.division.passes import NoMeanError, Passes, WholePass
from nnlo.manager.setup.division.precision import without_amp, without_tf32
from nnlo.manager.setup.division.replay import ListsError, UnequalRowsError, UntestableError
from nnlo.manager.setup.division.samples import TrialSamples
from nnlo.manager.setup.non_finite import replace_spoiling_values
from nnlo.manager.setup.probe import StepFacts
from nnlo.model.inspect.reachable import find_iterator, list_generators
from nnlo.model.inspect.state import SavedState
from nnlo.model.inspect.step_state import get_step_state
from nnlo.model.inspect.variables import Marks, Trait
from nnlo.model.labels import format_shapes
from nnlo.model.manual.trial import TrialStep
from nnlo.model.sync_norm.layers import list_norms
from nnlo.runtime.out_of_memory import lacks_memory
from nnlo.runtime.rng import fingerprint_rng, isolated_rng
from nnlo.tensors.gather.joining import Joining
from nnlo.training.plan.job_plan import JobPlan

SINGLE_SAMPLE = "a pass takes a single sample"
OTHER_LOSS = "joined rows do not give the loss of the whole batch"
#: An obstacle that noise keeps the trial from confirming. A loss that draws random numbers seems to have it too.
READS_MORE = "it reads more than the outputs and labels"


class Relation(StrEnum):
    """How the parts relate to their batch. Of several workers' findings, the first in this list counts."""

    FAILURE = auto()  # the step or the `collate_fn` fails on a part
    PADDING = auto()  # the step fails on a part only if the batch is collated whole
    BUFFER = auto()  # a buffer differs
    VARIABLE = auto()  # an attribute or another variable that a later loss depends on differs
    LOSS = auto()  # the loss differs, and so does the gradient
    GRADIENT = auto()  # only the gradient differs
    RANDOM_COLLATION = auto()  # the parts cannot be compared, and get other random numbers than the batch
    ITERATOR = auto()  # the parts cannot be compared, and each would take an item of an iterator
    SUM = auto()
    MEAN = auto()
    UNKNOWN = auto()


class PartsVerdict(NamedTuple):
    """The result of a worker's trial, as plain values.

    Attributes:
        relation: What the trial has shown.
        detail: The error, the name of the tensor that differs, or why the trial cannot tell.
        may_be_collation: Whether each part was collated by itself, although the batch can be cut by its rows.
        has_unequal_rows: Whether the loss has got each part, since the parts' outputs could not be gathered for it.
        chooses_samples: Whether `collate_fn` may keep other samples of a later batch than of its parts.
        summed_numbers: The further numbers of the step that add up over the parts.
        forms: The outline and the signature of each form of the loss that has been found right; see `FormKeys`.
        variables: The names and the traits of the variables that the step has changed, if its terms are to count apart.
        draws_globally: Likewise, whether it has drawn from the global generator of NumPy or Python.
        obstacle: Why the loss cannot be computed from the joined outputs and labels of the parts, if it was to be.
        has_joined: Whether the joined rows have reached the loss. Only then does an empty `obstacle` mean anything.
        has_failed: Whether the trial cannot tell because it has ended with an error.
        lacks_memory: Whether that was for lack of memory, with any number of samples.
    """

    relation: Relation = Relation.UNKNOWN
    detail: str = ""
    may_be_collation: bool = False
    has_unequal_rows: bool = False
    chooses_samples: bool = False
    summed_numbers: Collection[str] = ()
    forms: Collection[tuple[int, int]] = ()
    variables: Collection[tuple[str, int]] = ()
    draws_globally: bool = False
    obstacle: str = ""
    has_joined: bool = False
    has_failed: bool = False
    lacks_memory: bool = False

    @property
    def needs_whole_collation(self) -> bool:
        """Whether collating each batch whole may cure a fault, or let the loss get the gathered outputs."""
        is_local_mean = self.has_unequal_rows and self.relation is Relation.MEAN
        return self.may_be_collation and (self.is_fault or is_local_mean)

    @property
    def is_exact(self) -> bool:
        """Whether the parts are known to give the result of the batch."""
        return self.relation in (Relation.SUM, Relation.MEAN)

    @property
    def is_no_mean(self) -> bool:
        """Whether the gradient of the batch is known not to be the mean over its parts."""
        return self.relation in (Relation.LOSS, Relation.GRADIENT, Relation.SUM)

    @property
    def is_fault(self) -> bool:
        """Whether the parts are known not to give the result of the batch."""
        return not (self.is_exact or self.relation is Relation.UNKNOWN)


def try_parts(
    job: JobPlan, state: SavedState, samples: TrialSamples, facts: StepFacts, buffers: Collection[str] | None
) -> PartsVerdict:
    """Compare a batch with its parts, in full precision if the step allows that. `loss_rule` says what the loss gets.

    `buffers` names the changing tensors to compare, beside the gradients. With None, the step's variables are not
    compared either.
    """
    loss = job.loss if facts.needs_autocast else without_amp(job.loss)
    variables = get_step_state(state.module)
    members = variables.list_members()
    with without_tf32(), warnings.catch_warnings(action="ignore"):
        if iterator := find_iterator(members):
            if job.batch_parts > 1 and not (job.loss_rule.gathers or job.loss_rule.calls_gather):
                return PartsVerdict(Relation.ITERATOR, iterator)
            return PartsVerdict(detail=f"a change to the iterator {iterator} could not be undone")
        generators = [one for one in list_generators(members) if not isinstance(one, torch.Generator)]
        has_norms = bool(list_norms(state.module, includes_plain=True))
        settings = (has_norms, samples.collates_parts, buffers is not None)
        compared = [name for name in buffers or () if not variables.is_log(name)]
        passes = Passes(loss, job.loss_rule, state, generators, compared, *settings)
        changed: dict[str, int] = {}
        draws = set()
        if job.loss_rule.weighs_terms:  # a new form of the loss may change variables that no probe has seen change
            marks = Marks(variables.list_variables())
            with isolated_rng(0):
                undrawn = fingerprint_rng()[1:]

            def note_changes() -> None:
                changed.update((one.name, one.traits.value) for one in marks.find_changed(variables.list_variables()))
                draws.add(fingerprint_rng()[1:] != undrawn)

            passes = replace(passes, after_step=note_changes)
        verdict = PartsVerdict(detail=SINGLE_SAMPLE)
        for size in samples.list_sizes():
            verdict = _try_size(passes, samples, size)
            if verdict.relation is not Relation.UNKNOWN:
                break
        while verdict.lacks_memory and size > samples.least:
            size = max(samples.least, size // 2)
            verdict = _try_size(passes, samples, size, may_grow=False)
        return verdict._replace(variables=sorted(changed.items()), draws_globally=any(draws))


def follow_changes(module: nn.Module, verdict: PartsVerdict) -> None:
    """Have a repeated step put back what a trial has seen change."""
    variables = get_step_state(module)
    variables.follow({name: Trait(traits) for name, traits in verdict.variables})
    variables.draws_globally |= verdict.draws_globally


def _try_size(passes: Passes, samples: TrialSamples, size: int, may_grow: bool = True) -> PartsVerdict:
    parts: list[Batch] = []
    batch = None
    may_grow = may_grow and size < samples.most
    try:
        batch, read_parts = samples.read(size)
        rare = _judge_rare_rows(passes, samples, batch, size, parts)
        verdict = rare or _read_and_judge(passes, batch, read_parts, parts)
        if verdict.is_exact and not verdict.obstacle and (slices := samples.cut_for_gather(batch)):
            sliced = _read_and_judge(passes, batch, slices.copy, [])
            verdict = verdict._replace(obstacle=sliced.obstacle or (OTHER_LOSS if sliced.is_no_mean else ""))
        if samples.collates_parts and (verdict.relation is not Relation.MEAN or verdict.has_unequal_rows):
            verdict = verdict._replace(may_be_collation=samples.can_cut(batch))
            if samples.has_random_collation(size):
                obstacle = "" if verdict.has_joined else verdict.obstacle  # the parts may have other items by chance
                return verdict._replace(relation=Relation.RANDOM_COLLATION, obstacle=obstacle)
        if samples.collates_parts and not verdict.is_fault:
            verdict = verdict._replace(chooses_samples=samples.chooses_samples(batch, size))
    except Exception as error:
        raise_if_io_error("--train-data", error)
        is_full = lacks_memory(error)
        if batch is None and may_grow and samples.has_own_collation and not is_full:  # collate_fn may need a full batch
            return _try_size(passes, samples, samples.most)
        has_failed = not isinstance(error, UntestableError)
        return PartsVerdict(detail=describe_error(error), has_failed=has_failed, lacks_memory=is_full)
    # The parts of the trial may be smaller than any of the training, and the program may need more samples.
    has_few = any(map(samples.is_too_few, parts))
    if may_grow and (verdict.relation is Relation.FAILURE or (verdict.is_fault and has_few)):
        larger = _try_size(passes, samples, samples.most)
        return verdict if larger.lacks_memory else larger
    return verdict


def _judge_rare_rows(
    passes: Passes, samples: TrialSamples, batch: Batch, size: int, parts: list[Batch]
) -> PartsVerdict | None:
    """Return the verdict on a batch with rare labels, if `batch` lacks them; None if there is none that can tell."""
    with suppress_unless_io_error("--train-data"):  # the step may not take rows in another order
        if rare := samples.read_rare(batch, size):
            verdict = _read_and_judge(passes, *rare, parts)
            if verdict.relation is not Relation.UNKNOWN:
                return verdict
    parts.clear()
    return None


def _read_and_judge(
    passes: Passes, batch: Batch, read_parts: Callable[[], list[Batch]], parts: list[Batch]
) -> PartsVerdict:
    """Return the verdict on a batch, and add its parts to `parts`. Raises if the step cannot take the batch itself."""
    try:
        parts += read_parts()
    except UntestableError:
        raise
    except Exception as error:
        raise_if_io_error("--train-data", error)
        return PartsVerdict(Relation.FAILURE, describe_error(error))
    batch, *usable = replace_spoiling_values([batch, *parts], lambda one: passes.run_whole(one).outcome.loss)
    try:
        return _judge(passes, batch, usable)
    except _PartError as error:
        return error.verdict


class _PartError(Exception):
    """The step works on a batch, and fails on a part of it, or its loss fails on the joined rows of the parts."""

    def __init__(self, detail: str, relation: Relation = Relation.FAILURE, **fields: Any) -> None:
        self.verdict = PartsVerdict(relation, detail, **fields)


def _judge(passes: Passes, batch: Batch, parts: list[Batch]) -> PartsVerdict:
    whole = _run_whole(passes, batch)
    try:
        comparison = _compare(passes, whole, parts)
    except NoMeanError as error:
        return PartsVerdict(Relation.LOSS, str(error), has_joined=True)
    except UnequalRowsError as error:
        if passes.rule.calls_gather or passes.rule.is_required:
            raise _PartError(str(error)) from error
        # If the loss is a mean, training calls it on each part.
        verdict = _judge(replace(passes, rule=replace(passes.rule, most_bytes=0)), batch, parts)
        return verdict._replace(has_unequal_rows=True, has_joined=True)
    summed = comparison.list_summed_numbers()
    can_add = not (passes.rule.adds_parts or isinstance(passes.loss.step.training, TrialStep))
    if can_add and comparison.may_be_sum and not comparison.is_in_doubt:
        adding = replace(passes, rule=replace(passes.rule, adds_parts=True))
        if not _find_fault(adding, batch, parts, _compare(adding, whole, parts)):
            return PartsVerdict(Relation.SUM, summed_numbers=summed)
    fault = _find_fault(passes, batch, parts, comparison)
    verdict = fault or PartsVerdict(Relation.SUM if passes.rule.adds_parts else Relation.MEAN, forms=comparison.forms)
    # Each part's loss has got the rows of the whole batch, so it can differ only by reading something else. That of
    # Keras does, since it includes the added terms.
    if passes.rule.gathers and not comparison.has_mean_loss and passes.loss.step.reduction is None:
        verdict = verdict._replace(obstacle=OTHER_LOSS if fault else READS_MORE if comparison.is_noisy else "")
    return verdict._replace(summed_numbers=summed, has_joined=True)


def _run_whole(passes: Passes, batch: Batch) -> WholePass:
    """Run the step on the batch. Raises _PartError if it works only as long as BatchNorm is not synchronised."""
    try:
        return passes.run_whole(batch)
    except UntestableError:
        raise
    except Exception as error:
        if lacks_memory(error) or not passes.syncs_norms:
            raise
        fault = f"with synchronised BatchNorm, {describe_error(error)}"
    replace(passes, syncs_norms=False).run_whole(batch)
    raise _PartError(fault)


def _compare(passes: Passes, whole: WholePass, parts: list[Batch]) -> Deviations:
    try:
        return passes.run_parts(whole, parts)
    except NoMeanError:
        raise
    except Exception as error:
        if lacks_memory(error):
            raise
        recording = whole.recording
        if passes.rule.gathers and recording.calls == len(recording.gathers):  # the loss makes the last gather
            if isinstance(error, ListsError) and _join_lists(passes, whole, parts):
                return _compare(passes, whole, parts)
            _raise_if_obstacle(error, whole)
        if isinstance(error, (UntestableError, UnequalRowsError)):
            raise
        raise _PartError(describe_error(error)) from error


def _join_lists(passes: Passes, whole: WholePass, parts: list[Batch]) -> bool:
    """Have the replay join the lists that the loss gets; return whether the workers would take them for samples."""
    outlines = []
    for part in parts if whole.recording.joining is None else ():
        try:
            passes.run_parts(whole, [part])
        except ListsError as error:
            outlines.append(error.outlines)
    joining = Joining(outlines if len(outlines) == len(parts) else ())
    if joining.joins_items:
        whole.recording.join_lists(joining)
    return joining.joins_items


def _raise_if_obstacle(error: Exception, whole: WholePass) -> None:
    """Raise _PartError if the `error` of a part that has begun to gather for the loss is due to that gather."""
    tensors, _ = whole.recording.gathers[-1]
    is_filled = all(tensor.filled == len(tensor.rows) for tensor in tensors)
    has_no_rows = isinstance(error, UnequalRowsError) and not error.has_rows
    if has_no_rows or (isinstance(error, UntestableError) and not is_filled):
        obstacle = f"the tensors of a batch cannot be joined by rows: {format_shapes([one.rows for one in tensors])}"
        raise _PartError(obstacle, Relation.UNKNOWN, obstacle=obstacle, has_joined=whole.recording.joining is not None)
    if not isinstance(error, (UntestableError, UnequalRowsError)):
        obstacle = f"it fails on joined rows ({describe_error(error)})"
        raise _PartError(obstacle, obstacle=obstacle)


def _find_fault(passes: Passes, batch: Batch, parts: list[Batch], comparison: Deviations) -> PartsVerdict | None:
    """Return the difference that `comparison` shows, if it is neither rounding nor noise."""
    if comparison.is_close:
        return None
    varied = passes.vary(comparison)
    place = comparison.find_recurring(_compare(varied, varied.run_whole(batch), parts))
    if place is None:
        return None
    if place.kind is Quantity.BUFFER:
        return PartsVerdict(Relation.BUFFER, place.name)
    if place.kind is Quantity.VARIABLE:
        return PartsVerdict(Relation.VARIABLE, place.name)
    is_of_gradient = place.kind is Quantity.GRADIENT and comparison.has_mean_loss
    return PartsVerdict(Relation.GRADIENT, place.name) if is_of_gradient else PartsVerdict(Relation.LOSS)
