"""In the set-up, each rank tries ("probes") its model on a few samples, and undoes the side effects."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sized
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, TypeVar

from torch import Tensor, nn

from nnlo.data.loader import Batch, take_samples
from nnlo.data.plan import ProbeBatch
from nnlo.errors import OptionsError
from nnlo.manager.data_probe import SAMPLE_ROWS, add_data_hint, has_sample_rows, repeat_rows
from nnlo.manager.setup.division.precision import without_amp
from nnlo.manager.setup.non_finite import replace_spoiling_values
from nnlo.manager.setup.variables.sorting import sort_variables
from nnlo.model import GradientStep, Loss, Metric, check_amp
from nnlo.model.batch_step import IGNORED_LABEL, BatchStep, BatchWeight, StepResult
from nnlo.model.checks import (
    check_loss_inputs,
    check_metric_inputs,
    check_result,
    require_gradient,
    run_step,
    trial_mode,
    with_input_names,
)
from nnlo.model.global_batch.backflow import walk_graph
from nnlo.model.global_batch.divisors import is_mean_of_rows, list_cross_entropies
from nnlo.model.global_batch.gathered_loss import list_loss_rows
from nnlo.model.global_batch.reductions import LossReduction
from nnlo.model.global_batch.step_group import GatherCalls
from nnlo.model.global_batch.terms.reading import read_form
from nnlo.model.global_batch.token_padding import find_ignored_label, list_compared_inputs
from nnlo.model.inputs import split_labels
from nnlo.model.inspect.batch_hooks import has_batch_hooks
from nnlo.model.inspect.cross_entropies import TargetRecorder
from nnlo.model.inspect.feature_calls import watch_feature_calls
from nnlo.model.inspect.state import SavedState, find_state_changes
from nnlo.model.inspect.step_state import get_step_state
from nnlo.model.inspect.trial_modes import differentiable_rnns
from nnlo.model.inspect.variables import Marks, Trait, Variable
from nnlo.model.manual.trial import TrialStep
from nnlo.model.metrics import batch_metrics, make_lenient, read_as_tokens
from nnlo.model.own_loss import find_label_name, find_loss_weight, may_give_loss
from nnlo.model.replica import batch_on_device, try_on_device
from nnlo.model.scores.pairing import Pairing, TokenLayout, find_class_axis, read_label_use
from nnlo.model.scores.threshold import is_told_by_loss, observe_threshold, refuse_unused_kind
from nnlo.model.step.modes import eval_mode, in_mode
from nnlo.runtime.rng import fingerprint_rng, isolated_rng
from nnlo.tensors.flat import StateChanges, is_all_finite
from nnlo.tensors.loss_modules import get_loss_modules
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.rows import list_rows
from nnlo.tensors.structure import copy_trial_batch, is_array, list_arrays, list_non_tensors, map_leaves, map_tensors
from nnlo.torch_compat import has_nll_weights
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import NON_METRIC_KEYS

T = TypeVar("T")
_TOKEN_WEIGHTS = (BatchWeight.TOKENS, BatchWeight.NEXT_TOKENS)


@dataclass(frozen=True)
class StepFacts:
    """What running a step on a first batch has shown, as plain values; the first five fields are `BatchStep`'s.

    Attributes:
        is_weight_known: False if `weight` may not be what the model's own loss is the mean over.
        reads_divisor: Whether the parts of a batch have to count by the divisor of a cross entropy in that loss.
        hides_graph: Whether an activation checkpoint holds that divisor.
        has_class_weights: Whether that cross entropy has class weights.
        fits_default_metrics: Whether the metrics that nobody asked for can be measured; otherwise they are left out.
        unused: The trainable parameters that got no gradient, if they were asked for.
        needs_threshold: Whether a metric has to know if outputs are logits, and the loss does not tell.
        threshold: In that case, the observed `Metric.threshold`.
        class_axis: The axis of the classes, if the metrics have to read the output as one for tokens.
        unscored_label: The label that metrics leave out then, since the loss does.
        pairing: Which output the loss compares with which label.
        is_pairing_seen: False if the batch has not shown that.
        gives_loss: Whether the step or the model computes the loss, in place of the job's loss function.
        output_bytes: The size of a sample's output.
        has_sample_rows: Whether output and labels are tensors whose rows are the samples.
        has_single_value: Whether the output for several samples has a tensor of the shape (1,).
        calls_gather: Whether the step, the model or the loss calls `nnlo.gather`.
        failure_on_part: The error on one worker's part of a batch, if the step works only on a whole batch.
        has_several_means: Whether the step's own loss is of the kind `LossReduction.SEVERAL_MEANS`.
        ignored_label: What gathered parts may be padded with, as in `LossRule`; None if that could change the loss.
        compared_inputs: As in `LossRule`.
        has_finite_loss: False if the loss of the training step was inf or NaN, so that training would skip the batch.
        loss_draws: Whether the loss function draws from the global random generators.
        needs_autocast: Whether the step fails in float32, as with a kernel that takes only 16 bits.
        summed_scores: As in `BatchStep`.
        passes_features: As in `BatchStep`; observed only if the job stores weights.
    """

    input_names: Collection[str] = ()
    label_name: str = ""
    weight: BatchWeight = BatchWeight.SAMPLES
    names: Collection[str] = ()
    is_weight_known: bool = True
    reads_divisor: bool = False
    hides_graph: bool = False
    has_class_weights: bool = False
    fits_default_metrics: bool = False
    unused: Collection[str] = ()
    needs_threshold: bool = False
    threshold: float | None = None
    class_axis: int | None = None
    unscored_label: int = IGNORED_LABEL
    pairing: Pairing = Pairing.SAME
    is_pairing_seen: bool = False
    gives_loss: bool = False
    output_bytes: float = 0
    has_sample_rows: bool = False
    has_single_value: bool = False
    calls_gather: bool = False
    failure_on_part: str = ""
    has_several_means: bool = False
    ignored_label: int | None = None
    compared_inputs: Collection[tuple[int, int]] = ()
    has_finite_loss: bool = True
    loss_draws: bool = False
    needs_autocast: bool = False
    summed_scores: Collection[str] = ()
    passes_features: bool = False


@dataclass(frozen=True)
class ModelFacts:
    """What a rank has learnt by trying its model. The defaults suit an untried step that reports only a loss.

    Attributes:
        changes: What training changes apart from the optimizer's steps.
        training: The facts of the training step; None on a rank that has not run it.
        validation: The facts of the validation step; None on a rank that has not run it.
        earlier_changes: What releases up to 0.12.0 took for `changes`, if the first samples spoil the loss.
        variables: The traits of the variables that a training step changes, by their names.
        draws_globally: Whether it draws from the global generator of NumPy or Python.
    """

    changes: StateChanges
    training: StepFacts | None = StepFacts()
    validation: StepFacts | None = None
    earlier_changes: StateChanges | None = None
    variables: Mapping[str, Trait] = field(default_factory=dict)
    draws_globally: bool = False


#: The facts of a rank that neither trains nor validates.
NO_FACTS = ModelFacts(StateChanges(frozenset()), training=None)


def refuse_unused_methods(job: JobPlan, module: nn.Module) -> None:
    """Raise OptionsError if nnlo would silently ignore the model's `training_step` or `configure_optimizers`."""
    lines = {}
    if hasattr(module, "training_step") and job.loss.step.prefers_model_loss and not job.loss.step.training:
        lines["training_step"] = "step=lambda model, batch: model.training_step(batch, 0)"
    if hasattr(module, "configure_optimizers") and job.torch_optimizer is not None and not job.is_optimizer_chosen:
        lines["configure_optimizers"] = "optimizer=lambda model: model.configure_optimizers()"
    if lines:
        raise OptionsError(
            f"nnlo does not call {' or '.join(lines)} of {type(module).__name__} by itself: give fit() "
            f"{', '.join(lines.values())}, or the like in a model file; or name another loss or optimizer"
        )


def probe_training(job: JobPlan, state: SavedState, sample: ProbeBatch, finds_unused: bool = False) -> ModelFacts:
    """Try the training step, loss and metrics without side effects; return what the step outputs and changes.

    The loss and the metrics must be on the model's device. Most models take one forward pass, on a few samples of
    `sample`. With `finds_unused`, the whole batch is taken, to look for parameters without a gradient.

    Raises:
        OptionsError: If the step fails, gives no gradient, or returns what cannot be recorded.
    """
    with add_data_hint(sample.schema), GatherCalls() as calls:
        facts = try_on_device(state.module, partial(_probe_training, job, state, sample, finds_unused))
    assert facts.training is not None
    training = replace(facts.training, calls_gather=calls.count > 0)
    if calls.has_outputs or (calls.count and job.loss.step.micro_batching):  # the loss is that of the global batch
        training = replace(training, reads_divisor=False)
    return replace(facts, training=training)


def repeat_samples(sample: ProbeBatch, module: nn.Module, count: int) -> ProbeBatch | None:
    """Return `sample` repeated up to `count` samples; None if it has that many already, or cannot be sliced."""
    batch = sample.to_batch(parameter_dtype(module))
    if batch.samples >= count or not has_sample_rows(batch):
        return None
    repeated = repeat_rows(batch, range(count))
    return replace(sample, x=repeated.x, y=repeated.y, batch=repeated)


def _probe_training(job: JobPlan, state: SavedState, sample: ProbeBatch, finds_unused: bool) -> ModelFacts:
    loss = _unadapted_loss(job, state, sample)
    usable = _make_usable(sample, state, loss, validates=False)
    facts = _probe_samples(job, state, usable, loss, finds_unused)
    assert facts.training is not None
    changes = facts.changes
    if not facts.training.has_finite_loss:  # training undoes what such a batch leaves in the buffers
        facts = replace(facts, changes=replace(changes, exact=changes.exact - changes.spoiled), earlier_changes=changes)
    if usable is not sample and job.earlier.stored_digest:
        with suppress(OptionsError):  # the earlier run cannot have begun with samples that are refused
            facts = replace(facts, earlier_changes=_probe_samples(job, state, sample, loss, finds_unused).changes)
    return facts


def _make_usable(sample: ProbeBatch, state: SavedState, loss: Loss, validates: bool) -> ProbeBatch:
    """Return `sample`, or a copy without the inf and NaN that spoil its loss."""
    module = state.module

    def compute_loss(batch: Batch) -> float:
        with isolated_rng(0), state.undoing(), in_mode(module, training=not validates):
            return float(loss.of(run_step(module, *batch_on_device(batch, module), loss, validates)).detach())

    batch = sample.to_batch(parameter_dtype(module))
    (usable,) = replace_spoiling_values([batch], compute_loss)
    return sample if usable is batch else replace(sample, x=usable.x, y=usable.y, batch=usable)


def _probe_samples(job: JobPlan, state: SavedState, sample: ProbeBatch, loss: Loss, finds_unused: bool) -> ModelFacts:
    module = state.module
    batches = list_trial_batches(sample, module)
    found: list[StepFacts] = []
    variables = get_step_state(module)
    changed: list[Variable] = []
    draws_globally = False

    def run_pass(batch: Batch) -> None:
        nonlocal draws_globally
        if found:
            result = run_step(module, *batch_on_device(batch, module), loss)
            if get_loss_modules(module).roots:
                loss.of(result)
        else:
            marks, undrawn = Marks(variables.list_variables()), fingerprint_rng()[1:]
            found.append(_try_training(job, module, batch, loss, finds_unused))
            changed.extend(marks.find_changed(variables.list_variables(), state.list_written_others()))
            draws_globally = fingerprint_rng()[1:] != undrawn

    if finds_unused:
        batches = batches[-1:]
    for batch in batches:
        changes = find_state_changes(state, partial(run_pass, batch))
        if found:
            break
    traits = sort_variables(state, loss, batch, changed)
    needs_autocast = False
    if job.amp is not None and not isinstance(loss.step.training, TrialStep):
        needs_autocast = not _runs_without_amp(state, loss, batch)
        if found or not needs_autocast:  # else the model fails in any precision
            check_amp(GradientStep(module, loss, amp=job.amp), *copy_trial_batch(batch_on_device(batch, module)))
    if not found or found[0].unused:  # this reports a failure; in eval mode, BatchNorm takes a single sample too
        with state.undoing(), in_mode(module, training=loss.step.training is not None):
            found.append(_try_training(job, module, batch, loss, finds_unused, needs_gradient=not found))
    unused = [name for name in found[0].unused if name in found[-1].unused]
    facts = _with_threshold(found[0], state, loss, batch, validates=False)
    facts = replace(facts, unused=unused, needs_autocast=needs_autocast)
    return ModelFacts(changes, facts, variables=traits, draws_globally=draws_globally)


def _runs_without_amp(state: SavedState, loss: Loss, batch: Batch) -> bool:
    module = state.module
    with suppress(OptionsError), isolated_rng(0), state.undoing(), trial_mode(module, loss):
        run_step(module, *batch_on_device(batch, module), without_amp(loss))
        return True
    return False


def _try_training(
    job: JobPlan, module: nn.Module, batch: Batch, loss: Loss, finds_unused: bool, needs_gradient: bool = True
) -> StepFacts:
    watched, plain_calls = _watch_features(job, module, loss, is_pair=batch.y is not None)
    x, y = batch_on_device(batch, module)
    result, recorder = _run_recorded(module, x, y, watched, for_metrics=_has_given_metrics(job))
    if any(parameter.grad is not None for parameter in module.parameters()):
        raise OptionsError("the step calls backward(): just return the loss, since nnlo differentiates it and steps")
    facts = _read_result(job, module, loss, result, recorder, batch)
    facts = replace(facts, passes_features=bool(plain_calls) and all(plain_calls))
    metrics = adapt_to_facts(job, facts).metrics
    if loss.step.validation:
        metrics = batch_metrics(metrics)
    check_metric_inputs(result, loss, metrics)
    refuse_unused_kind(loss, result)
    _refuse_unused_axis(loss, metrics, result)
    facts = replace(facts, needs_threshold=_needs_threshold(loss, metrics, result))
    if isinstance(loss.step.training, TrialStep):
        return replace(facts, has_finite_loss=result.loss is None or is_all_finite(result.loss.detach()))
    if _may_read_divisor(job, loss.step, result) and result.loss is not None:
        form = read_form(result.loss, batch.samples, may_gather=True)
        cross_entropies = list_cross_entropies(form)
        if cross_entropies or (_has_micro_batches(job) and is_mean_of_rows(form)):
            has_weights = any(map(has_nll_weights, cross_entropies))
            facts = replace(facts, reads_divisor=True, has_class_weights=has_weights, is_weight_known=True)
            facts = replace(facts, hides_graph=bool(form.checkpointed))
    may_pad = job.divides_batches and result.loss is None and loss.reduction is not LossReduction.MEAN
    in_loss = TargetRecorder()
    generators = fingerprint_rng()
    with in_loss if may_pad else nullcontext():
        value = require_gradient(result, loss) if needs_gradient else loss.of(result)
    facts = replace(facts, has_finite_loss=is_all_finite(value.detach()), loss_draws=fingerprint_rng() != generators)
    if in_loss.calls:
        inputs = list_loss_rows(result)
        facts = replace(
            facts,
            ignored_label=find_ignored_label(value, inputs, in_loss.calls),
            compared_inputs=list_compared_inputs(inputs, in_loss.calls),
            pairing=read_label_use(in_loss.calls, result.output, result.labels).pairing,
        )
    return replace(facts, unused=_list_unused(module, value)) if finds_unused else facts


def _watch_features(job: JobPlan, module: nn.Module, loss: Loss, is_pair: bool) -> tuple[Loss, list[bool]]:
    """Return a loss whose step notes for each call whether the model gets the features as they are, and these notes."""
    step = loss.step.training
    plain_calls: list[bool] = []
    is_stored = job.stores_provenance or job.config.is_trial
    if step is None or isinstance(step, TrialStep) or has_batch_hooks(module) or not is_stored:
        return loss, plain_calls

    def run(model: nn.Module, batch: Any) -> Any:
        with watch_feature_calls(model, batch[0] if is_pair else split_labels(model, batch)[0]) as outputs:
            returned = step(model, batch)
        plain_calls.append(bool(outputs))
        return returned

    return loss.with_step(replace(loss.step, training=run)), plain_calls


def _may_read_divisor(job: JobPlan, step: BatchStep, result: StepResult) -> bool:
    """Return whether the parts of a batch make one gradient, and come from torch code that gives no "samples"."""
    if job.config.ranks.fixed_micro_batches:  # which asks for the mean of the micro-batches' losses
        return False
    accumulates = job.step_batches > 1 and (job.splits_batches or job.topology.workers == 1)
    has_parts = job.batch_parts > 1 or step.micro_batching is not None or job.data.is_full_batch or accumulates
    return has_parts and type(step) is BatchStep and not (step.training and result.weight is not None)


def _has_micro_batches(job: JobPlan) -> bool:
    """Return whether an eager step gets a batch in pieces, one after another."""
    is_cut = job.loss.step.micro_batching is not None or job.data.is_full_batch
    return is_cut and not job.config.devices.compile


def _has_given_metrics(job: JobPlan) -> bool:
    return bool(job.metrics) and not job.has_default_metrics


def _check_loss_for_tokens(
    job: JobPlan, facts: StepFacts, loss: Loss, result: StepResult, recorder: TargetRecorder
) -> StepFacts:
    """Check the loss, and return `facts` with how it reads the labels. `recorder` has watched the step."""
    if is_told_by_loss(loss, result) or not (_has_given_metrics(job) or loss.step.class_axis):
        check_loss_inputs(result, loss)
        return facts
    with recorder:
        check_loss_inputs(result, loss)
    use = read_label_use(recorder.calls, result.output, result.labels)
    if facts.weight is BatchWeight.NEXT_TOKENS and not use.is_seen:
        use = use._replace(pairing=Pairing.NEXT)
    # Without a recorded call, such a weight is known only if the cross entropy of that pairing equals the model's loss.
    is_recomputed = not recorder.calls and facts.is_weight_known and facts.weight in _TOKEN_WEIGHTS
    return replace(
        facts,
        class_axis=loss.step.class_axis or find_class_axis(result.output, result.labels, use),
        unscored_label=use.ignored_label,
        pairing=use.pairing,
        is_pairing_seen=use.is_seen or is_recomputed,
    )


def _list_unused(module: nn.Module, loss: Tensor) -> list[str]:
    """Return the names of the trainable parameters that get no gradient from `loss`."""
    if module.training:
        if loss.requires_grad:
            loss.backward()  # type: ignore[no-untyped-call]
        used = {weights for weights in module.parameters() if weights.grad is not None}
    else:  # cuDNN has no backward pass in eval mode
        used = {node.variable for node in walk_graph([loss.grad_fn], lambda _: False) if hasattr(node, "variable")}
    return [name for name, weights in module.named_parameters() if weights.requires_grad and weights not in used]


def _run_recorded(
    module: nn.Module, x: Any, y: Any, loss: Loss, validates: bool = False, for_metrics: bool = False
) -> tuple[StepResult, TargetRecorder]:
    """Run the step; record the labels of its cross entropies if the model may compute the loss, or `for_metrics`."""
    recorder = TargetRecorder()
    with recorder if may_give_loss(loss.step) or for_metrics else nullcontext():
        return run_step(module, x, y, loss, validates), recorder


def probe_validation(job: JobPlan, state: SavedState, sample: ProbeBatch, label_name: str | None = None) -> StepFacts:
    """Try the validation step, loss and metrics in eval mode, and return what they show. Raises OptionsError.

    `label_name` is the training step's keyword for the labels, if that step has been tried.
    """
    module = state.module

    def try_batch(batch: Batch) -> StepFacts:
        with state.undoing(), eval_mode(module):
            x, y = batch_on_device(batch, module)
            result, recorder = _run_recorded(module, x, y, loss, validates=True, for_metrics=_has_given_metrics(job))
            facts = inspect_validation(job, module, loss, result, recorder, batch)
        return _with_threshold(facts, state, loss, batch, validates=True)

    with add_data_hint(sample.schema):
        loss = _unadapted_loss(job, state, sample, label_name)
        batches = list_trial_batches(_make_usable(sample, state, loss, validates=True), module)
        return try_on_device(module, lambda: _try_in_turn(try_batch, batches))


def inspect_validation(
    job: JobPlan, module: nn.Module, loss: Loss, result: StepResult, recorder: TargetRecorder, batch: Batch
) -> StepFacts:
    """What the `result` of a validation step shows, but for the threshold. Raises OptionsError."""
    facts = _read_result(job, module, loss, result, recorder, batch, validates=True)
    metrics = adapt_to_facts(job, facts).metrics
    check_metric_inputs(result, loss, metrics, validates=True)
    return replace(facts, needs_threshold=_needs_threshold(loss, metrics, result))


def run_forward(job: JobPlan, module: nn.Module, sample: ProbeBatch) -> None:
    """Run one forward pass of the training step on at most one micro-batch, in the model's current mode."""
    with SavedState(module) as state:
        step = _unadapted_loss(job, state, sample).step

    def run(batch: Batch) -> None:
        x, y = batch_on_device(batch, module)
        if step.micro_batching:
            x, y, _ = step.micro_batching.cut(x, y, None)[0]
        with differentiable_rnns(module):  # a step may take derivatives itself
            step.run_with_amp(module, x, y)

    _try_in_turn(run, list_trial_batches(sample, module))


def run_loss(job: JobPlan, module: nn.Module, sample: ProbeBatch) -> None:
    """Run the training step and its loss on a few samples, in the model's current mode."""
    with SavedState(module) as state:
        loss = _unadapted_loss(job, state, sample)

    def run(batch: Batch) -> None:
        with differentiable_rnns(module):  # a step may take derivatives itself
            loss.of(run_step(module, *batch_on_device(batch, module), loss))

    _try_in_turn(run, list_trial_batches(sample, module))


def adapt_to_facts(job: JobPlan, facts: StepFacts) -> JobPlan:
    """Return the job with its step configured from the trial's `facts`, and without default metrics that fail."""
    step = replace(job.loss.step, input_names=tuple(facts.input_names), names=tuple(facts.names))
    step = replace(step, label_name=facts.label_name, ignored_label=facts.unscored_label)
    step = replace(step, weight=BatchWeight(facts.weight))
    if facts.reads_divisor and step.weight is not BatchWeight.GIVEN:
        step = replace(step, reads_divisor=True, reads_any_mean=_has_micro_batches(job), hides_graph=facts.hides_graph)
        if step.weight is BatchWeight.SAMPLES:  # the means of an epoch stay those of undivided batches
            step = replace(step, counts_terms=True, weight=BatchWeight.DIVISOR)
        else:
            step = replace(step, counts_terms=facts.has_class_weights)
    if facts.has_several_means:
        step = replace(step, reduction=LossReduction.SEVERAL_MEANS)
    metrics = job.metrics
    if job.has_default_metrics:
        metrics = tuple(map(make_lenient, metrics)) if facts.fits_default_metrics else ()
    step = replace(step, passes_features=facts.passes_features, finds_output=step.finds_output and bool(metrics))
    if facts.threshold is not None:
        metrics = tuple(replace(metric, threshold=facts.threshold) for metric in metrics)
    if facts.class_axis:
        is_weighed = step.weight in _TOKEN_WEIGHTS and step.ignored_label == IGNORED_LABEL
        tokens = TokenLayout(facts.class_axis, step.ignored_label, Pairing(facts.pairing), is_weighed)
        metrics = read_as_tokens(metrics, tokens)
    return job.add(loss=job.loss.with_step(step), metrics=metrics)


def _refuse_unused_axis(loss: Loss, metrics: Collection[Metric], result: StepResult) -> None:
    if not loss.step.class_axis or loss.step.validation:
        return
    if is_told_by_loss(loss, result):
        raise OptionsError(f"the loss {loss.name} already says which axis has the classes: drop --class-axis")
    if not any(metric.scores_classes for metric in metrics):
        raise OptionsError("no metric reads --class-axis: give --metrics such as acc or f1, or drop it")


def _needs_threshold(loss: Loss, metrics: Collection[Metric], result: StepResult) -> bool:
    return not is_told_by_loss(loss, result) and any(metric.needs_threshold(result.output) for metric in metrics)


def _with_threshold(facts: StepFacts, state: SavedState, loss: Loss, batch: Batch, validates: bool) -> StepFacts:
    """Return `facts` with the output value that separates classes (0 for logits, or 0.5), if a metric needs it.

    Training and validation are observed separately, since a model may apply its sigmoid only in eval mode.
    """
    module = state.module

    def run() -> StepResult:
        with isolated_rng(0), state.undoing():
            if not validates:
                with suppress(OptionsError), in_mode(module, training=True):  # in which BatchNorm may need more samples
                    return run_step(module, *batch_on_device(batch, module), loss)
            with eval_mode(module):
                return run_step(module, *batch_on_device(batch, module), loss, validates)

    return replace(facts, threshold=observe_threshold(module, loss, run)) if facts.needs_threshold else facts


def _unadapted_loss(job: JobPlan, state: SavedState, sample: ProbeBatch, label_name: str | None = None) -> Loss:
    module = state.module
    loss = with_input_names(job.loss, module, sample.feature_names)
    step = replace(loss.step, label_name="", weight=BatchWeight.SAMPLES, reads_divisor=False)
    if label_name is None:
        batch = list_trial_batches(sample, module)[0]
        label_name = find_label_name(step, state, *batch_on_device(batch, module))
    return loss.with_step(replace(step, label_name=label_name))


def _fits_default_metrics(job: JobPlan, loss: Loss, result: StepResult) -> bool:
    """Return whether the default metrics work on `result`.

    They need a loss function, a model that takes labels, or a step whose output is found and that lacks their names.
    """
    is_found = loss.step.finds_output and not any(metric.name in result.numbers for metric in job.metrics)
    if not job.has_default_metrics or (result.loss is not None and not (loss.step.label_name or is_found)):
        return False
    try:
        check_result(result, loss, job.metrics)
    except OptionsError:
        return False
    return True


def _read_result(
    job: JobPlan,
    module: nn.Module,
    loss: Loss,
    result: StepResult,
    recorder: TargetRecorder,
    batch: Batch,
    validates: bool = False,
) -> StepFacts:
    step = loss.step.adapted_to(module, result, batch.samples)
    facts = StepFacts(step.input_names, step.label_name, step.weight, step.names)
    facts = replace(facts, fits_default_metrics=_fits_default_metrics(job, loss, result))
    outputs = list_rows(result.output)
    has_single_value = batch.samples > 1 and any(tensor.numel() == 1 for tensor in outputs)
    facts = replace(facts, gives_loss=result.loss is not None, has_single_value=has_single_value)
    facts = replace(facts, has_several_means=result.has_several_means)
    has_rows = all(tensor.size(0) == batch.samples for tensor in list_loss_rows(result))
    values = {"output": result.output, "labels": result.labels}
    facts = replace(facts, has_sample_rows=has_rows and not _has_sample_items(values, batch.samples))
    facts = replace(facts, output_bytes=sum(tensor.numel() * tensor.itemsize for tensor in outputs) / batch.samples)
    if result.loss is not None and type(step) is BatchStep and not step.function(validates):
        weight, is_known = _find_own_weight(module, loss, result, recorder, batch, validates)
        facts = replace(facts, weight=weight, is_weight_known=is_known)
    taken = {*NON_METRIC_KEYS, "training_set", *(metric.name for metric in adapt_to_facts(job, facts).metrics)}
    tracked = step.tracker.validation_names if step.tracker else ()
    for name in (*step.names, *tracked):
        if name in taken or name.startswith(("val_", "weight of ", "loss of ")):
            raise OptionsError(f"the step returns '{name}', which has another meaning in the history: rename it")
    return _check_loss_for_tokens(job, facts, loss, result, recorder)


def _find_own_weight(
    module: nn.Module, loss: Loss, result: StepResult, recorder: TargetRecorder, batch: Batch, validates: bool
) -> tuple[BatchWeight, bool]:
    """Return what the model's own loss is the mean over, and whether that is certain.

    The weight is found on one forward pass, since merging the losses of micro-batches needs that very weight.
    """
    x, y = batch_on_device(batch, module)
    samples = batch.samples
    if cutter := loss.step.micro_batching:
        x, y, samples = cutter.cut(x, y, samples)[0]
    if samples != batch.samples:
        result, recorder = _run_recorded(module, x, y, loss, validates)
    own_labels = split_labels(module, loss.step.name_inputs(x))[1] if y is None else y

    def run_with(labels: Any) -> None:
        other_x, other_y = map_tensors((x, y), lambda tensor: labels if tensor is own_labels else tensor)
        run_step(module, other_x, other_y, loss, validates)

    return find_loss_weight(result, recorder, samples, run_with)


def _has_sample_items(value: object, samples: int) -> bool:
    """Return whether `value` has per-sample data outside tensors: a NumPy array, or a list of `samples` values."""
    lists: list[Sized] = []
    map_leaves(value, lambda part: type(part) in (list, tuple) and not list_arrays(part), lists.append)
    return samples in map(len, filter(list_non_tensors, lists)) or any(map(is_array, list_non_tensors(value)))


def list_trial_batches(sample: ProbeBatch, module: nn.Module) -> list[Batch]:
    """Return the batches to try a step on, in order: a few samples if `sample` can be sliced, then all of it."""
    batch = sample.to_batch(parameter_dtype(module))
    if batch.y is None and isinstance(batch.x, Tensor):  # a step that expects (x, y) would unpack two rows
        rows = batch.x[: SAMPLE_ROWS + 1]
        return [Batch(rows, None, len(rows)), batch] if len(rows) < len(batch.x) == batch.samples else [batch]
    if batch.samples <= SAMPLE_ROWS or not has_sample_rows(batch):
        return [batch]
    return [take_samples(batch, slice(SAMPLE_ROWS)), batch]


def _try_in_turn(attempt: Callable[[Batch], T], batches: list[Batch]) -> T:
    """Return `attempt(batch)` for the first batch on which it does not raise; if all fail, raise the last error."""
    for batch in batches[:-1]:
        with suppress(Exception):
            return attempt(batch)
    return attempt(batches[-1])
