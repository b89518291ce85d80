"""Computes the gradient and the changing buffers of a batch, and of its parts, as a step of training would.

Each pass starts from the saved state, in training mode, and without torch's noise. Three things could
hide a difference in a batch, and are changed: weights that are all zero get small values, the loss is scaled up, so
that any clipping of gradients takes effect, and a term of the loss with a small factor but 0 gets the weight 1.
"""

from __future__ import annotations

import math
import pickle
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from numbers import Number
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode

from nnlo.data.loader import Batch
from nnlo.manager.setup.division.comparison import Deviations, Outcome, TermFacts, sample_buffer, sample_elements
from nnlo.manager.setup.division.replay import PartGroup, Recording, UntestableError, WholeGroup
from nnlo.model.batch_step import StepResult
from nnlo.model.global_batch.backflow import stop_nan
from nnlo.model.global_batch.divisors import HIDDEN, IN_DOUBT
from nnlo.model.global_batch.gathered_loss import LossRule, get_loss_inputs, replace_loss_inputs
from nnlo.model.global_batch.step_group import GatherContext
from nnlo.model.global_batch.terms.form import Term
from nnlo.model.global_batch.terms.nonlinear import read_witness
from nnlo.model.global_batch.terms.reading import read_form
from nnlo.model.global_batch.terms.rows import Suspicion
from nnlo.model.global_batch.terms.shares import PartLosses, Summariser, WeightingPlan
from nnlo.model.global_batch.terms.weighing import summarise_result, weigh_result
from nnlo.model.inspect.generators import advance
from nnlo.model.inspect.state import SavedState
from nnlo.model.inspect.step_state import get_step_state
from nnlo.model.inspect.trial_modes import (
    WithoutNoise,
    change_weights,
    differentiable_rnns,
    switch_off_scripted_dropout,
)
from nnlo.model.inspect.variables import is_array, list_leaves
from nnlo.model.losses import Loss
from nnlo.model.manual.averaging import averaging_by
from nnlo.model.manual.trial import TrialStep
from nnlo.model.replica import batch_on_device
from nnlo.model.step.gradient_step import GradientStep
from nnlo.model.step.modes import in_mode
from nnlo.model.step.sums import sum_names
from nnlo.model.sync_norm.layers import SyncNorms
from nnlo.optim.optimizer_set import as_list
from nnlo.runtime.rng import fingerprint_rng, fingerprint_torch_rng, isolated_rng
from nnlo.tensors.named import named_tensors
from nnlo.tensors.placement import device_of, sum_dtype
from nnlo.tensors.structure import copy_trial_batch

#: The factor for the loss, unless the step computes in 16 bits. A power of two changes no rounding.
_LOSS_SCALE = 1024.0
#: The relative change of the weights in a second comparison. It decides every rounding and every tie anew.
_LEAST_SHIFT = 1e-4
_SMALL_FACTOR = 0.1


class NoMeanError(Exception):
    """The form of the loss shows that its parts cannot be weighted, whether or not that shows in this gradient.

    Its text is the reason and the cure, unless the loss has a nonlinear operation on a reduction over samples.
    """


@dataclass(frozen=True)
class Passes:
    """Runs the step on a batch and on its parts.

    Attributes:
        rule: Whether the loss gets the gathered outputs, or the parts' losses are added.
        generators: The random generators of NumPy and Python that the user's code reaches.
        buffers: The names of the tensors that training changes apart from the optimizer's steps.
        syncs_norms: Whether BatchNorm layers get the statistics of the whole batch. If the user has chosen otherwise,
            they still do, so that the trial judges the rest of the program.
        may_reorder: Whether the user's code collates each part, and may thereby change the order of the rows.
        compares_variables: Whether the variables that a later loss depends on are compared too.
        after_step: Called in a first pass over the whole batch, while the variables are as the step has left them.
        shift: The relative change of the weights before each pass.
        draws_anew: Whether the random numbers are to differ from those of the passes without this setting.
    """

    loss: Loss
    rule: LossRule
    state: SavedState
    generators: Sequence[Any]
    buffers: Collection[str]
    syncs_norms: bool
    may_reorder: bool
    compares_variables: bool = False
    after_step: Callable[[], None] = lambda: None
    shift: float = 0.0
    draws_anew: bool = False

    @property
    def module(self) -> nn.Module:
        return self.state.module

    def vary(self, comparison: Deviations) -> Passes:
        """Return passes in which the rounding errors and the noise behind `comparison` do not recur."""
        return replace(self, shift=max(_LEAST_SHIFT, 2 * comparison.whole.epsilon), draws_anew=comparison.is_noisy)

    def run_whole(self, batch: Batch) -> WholePass:
        """Run the step on the whole batch. Raises UntestableError if its parts cannot be compared with it."""
        recording = Recording()
        outcome = _Pass(self, batch, WholeGroup(recording, batch.samples)).run()
        if recording.has_inner_derivative:
            raise UntestableError("the step itself differentiates through a gather")
        is_manual = isinstance(self.loss.step.training, TrialStep)  # it need not return a loss
        if not (outcome.weight and (is_manual or math.isfinite(outcome.loss))):
            raise UntestableError("training would skip the batch")
        return WholePass(outcome, recording)

    def run_parts(self, whole: WholePass, parts: Sequence[Batch]) -> Deviations:
        """Run the step on each part, and return how these compare with the whole batch."""
        deviations = self._run_round(whole, parts)
        if self.may_reorder and whole.recording.gathers and not deviations.is_close:
            for _ in range(2):  # one round brings the rows into the parts' order, and the next their gradients
                whole = whole._replace(recording=whole.recording.adopt_parts())
                deviations = self._run_round(whole, parts)
        return deviations

    def _run_round(self, whole: WholePass, parts: Sequence[Batch]) -> Deviations:
        outcomes = self._run_parts(whole, parts, whole.outcome.weight)
        total = sum(outcome.weight for outcome in outcomes)
        comparison = PartLosses([outcome.terms.summary for outcome in outcomes if outcome.terms])
        plan = comparison.choose_plan()
        if plan is WeightingPlan.NONLINEAR:
            raise NoMeanError
        if plan is WeightingPlan.HIDDEN and self.rule.weighs_terms:
            raise NoMeanError(HIDDEN)
        if not (self.rule.weighs_terms or self.rule.adds_parts) and comparison.is_in_doubt(Suspicion.COUNT):
            raise NoMeanError(IN_DOUBT)
        if self.rule.weighs_terms and plan in (WeightingPlan.BY_SAMPLES, WeightingPlan.BY_DIVISORS):
            outcomes = self._run_parts(whole, parts, total or sum(part.samples for part in parts), comparison)
        elif total and not math.isclose(total, whole.outcome.weight, rel_tol=1e-5):  # as after a gather
            outcomes = self._run_parts(whole, parts, total)
        if any(tensor.filled != len(tensor.rows) for tensor in whole.recording.tensors):
            raise UntestableError("the parts gather other rows than the whole batch")
        return Deviations(whole.outcome, outcomes, whole.recording.tensors)

    def _run_parts(
        self, whole: WholePass, parts: Sequence[Batch], total_weight: float, comparison: PartLosses | None = None
    ) -> list[Outcome]:
        recording = whole.recording
        recording.forget_parts()
        outcomes = []
        for part in parts:
            share = part.samples / sum(other.samples for other in parts)
            group = PartGroup(recording, part.samples, share)
            outcome = _Pass(self, part, group, share, total_weight, whole.outcome.terms, comparison).run()
            outcomes.append(outcome._replace(changes={}, variables={}) if group.has_skipped_layers else outcome)
        return outcomes


class WholePass(NamedTuple):
    """The outcome of the pass over a whole batch, and what its parts would exchange."""

    outcome: Outcome
    recording: Recording


@dataclass
class _Pass:
    """One forward and backward pass.

    A part has the `total_weight` of all parts, the terms of the `whole` batch and, if its terms are to get their
    shares, the `comparison` of all parts in an earlier pass.
    """

    passes: Passes
    batch: Batch
    group: WholeGroup
    share: float = 1.0
    total_weight: float | None = None
    whole: TermFacts | None = None
    comparison: PartLosses | None = None
    terms: TermFacts | None = None
    _factor: float = 1.0  # by which the loss of a part is multiplied
    gradients: dict[str, Tensor] = field(default_factory=dict)
    numbers: dict[str, float] = field(default_factory=dict)
    _noiseless: WithoutNoise = field(default_factory=WithoutNoise)

    def run(self) -> Outcome:
        passes = self.passes
        module = passes.module
        variables = get_step_state(module)
        with (
            passes.state.shifting(passes.shift) as shifted,
            passes.state.undoing(locks_arrays=True),
            in_mode(module, training=True),
            differentiable_rnns(module),
        ):
            variables.forget_rows()
            for generator in passes.generators if passes.draws_anew else ():
                advance(generator)
            switch_off_scripted_dropout(module)
            change_weights(module, passes.shift, shifted)
            before = self._read_buffers()
            with isolated_rng(int(passes.draws_anew)):
                torch_generators = fingerprint_torch_rng()
                loss, weight = self._compute()
                if self.total_weight is None and not passes.shift:
                    passes.after_step()
                # torch's generator of a GPU does not show how many numbers it has given.
                has_drawn = fingerprint_torch_rng() != torch_generators
                draws = None if has_drawn else (fingerprint_rng(), pickle.dumps(passes.generators))
            after = self._read_buffers()
            entries = variables.read_compared() if passes.compares_variables else {}
            held = {name: _list_numbers(value) for name, value in entries.items()}
            compared = {name: torch.cat(list(map(sample_elements, own))) for name, own in held.items() if own}
        changes = {name: (before[name], new) for name, new in after.items() if name in before}
        found = (self._noiseless.epsilon, draws, compared, self.numbers, self.terms)
        return Outcome(loss, weight, self.share, self.gradients, changes, *found)

    def _compute(self) -> tuple[float, float]:
        """Return the loss and the weight of the batch, and fill `gradients`."""
        module = self.passes.module
        loss = self.passes.loss
        training = loss.step.training
        if isinstance(training, TrialStep):
            training = replace(training, function=partial(self._run_manual_step, training))
        loss = loss.with_step(replace(loss.step, training=training, defers_loss=True, micro_batching=None))
        is_manual = isinstance(training, TrialStep)
        differentiate = (lambda _: None) if is_manual else self._differentiate
        step = GradientStep(module, loss, amp=loss.step.amp, differentiate=differentiate)
        step.complete = self._complete
        if self.total_weight and not (self.passes.rule.adds_parts or is_manual):
            step.weigh = partial(self._weigh, step, self.total_weight)
        device = device_of(module)
        sums = torch.zeros(len(sum_names(loss, ())), dtype=sum_dtype(device), device=device)
        x, y = copy_trial_batch(batch_on_device(self.batch, module))  # a step may change its batch
        layers = SyncNorms(module, self.group, includes_plain=True, warns=False)
        norms = layers.synchronize() if self.passes.syncs_norms else nullcontext()
        try:
            with norms, GatherContext(self.group.gather), self._noiseless:
                value = step(x, y, sums, samples=self.batch.samples)
            return float(value), self._read_weight(step.batch_weight)
        finally:
            step.weigh = None  # the cycle would hold the graph

    def _read_weight(self, weight: float | None) -> float:
        return self.batch.samples if weight is None or not self.passes.loss.weighs_batches else weight

    def _complete(self, result: StepResult) -> StepResult:
        """Give the loss what it gets in training: the rows of the whole batch, or the factor that makes a sum."""
        self.numbers = {name: float(number) for name, number in result.numbers.items()}
        rule = self.passes.rule
        loss = self.passes.loss
        if rule.reads_form and (rule.adds_parts or not rule.gathers or result.loss is not None):
            result = self._read_terms(result._replace(loss=loss.of(result)))
        if rule.adds_parts:
            self._factor = 1 / self.share
            return result._replace(loss=loss.of(result._replace(penalty=None)) / self.share)
        if rule.gathers and result.loss is None:
            inputs = get_loss_inputs(result)
            joined = self.group.gather(inputs, None if rule.ignored_label is None else rule).fill(inputs)
            return result._replace(loss=loss.of(replace_loss_inputs(result, joined)._replace(penalty=None)))
        return result._replace(loss=loss.of(result._replace(penalty=None))) if result.criterion else result

    def _read_terms(self, result: StepResult) -> StepResult:
        assert result.loss is not None
        form = read_form(result.loss, self.batch.samples, self.passes.rule.calls_gather or self.passes.syncs_norms)
        keys = form.keys
        own = summarise_result(result, form, Summariser(), read_witness(form))
        self.terms = TermFacts(own, keys, [term.path.factor for term in form.terms])
        whole = self.whole or self.terms
        is_listed = whole.summary.repeats or whole.summary.has_pieces > 1  # so that the terms need not correspond
        if not is_listed and len(whole.factors) == len(form.terms):
            for term, factor, in_whole in zip(form.terms, self.terms.factors, whole.factors, strict=True):
                if 0 < abs(in_whole) < _SMALL_FACTOR:
                    self._add_weight(term, factor / in_whole)
        if self.comparison is None:
            return result
        is_by_divisors = self.comparison.choose_plan() is WeightingPlan.BY_DIVISORS
        shares = self.comparison.find_shares(own) if is_by_divisors else None
        return weigh_result(result, form, own, self.comparison, shares, ())

    def _add_weight(self, term: Term, weight: float) -> None:
        """Have the backward pass take `term` with a further `weight`."""

        def add(divisor: float, gradients: Sequence[Tensor | None]) -> tuple[Tensor | None, ...]:
            further = (self.group.seed or 0.0) * self._factor * weight / divisor
            return tuple(None if gradient is None else gradient + further for gradient in gradients)

        for piece in term.pieces:
            if divisor := piece.path.divisor:
                piece.node.register_prehook(partial(add, divisor))

    def _weigh(self, step: GradientStep, total_weight: float, loss: Tensor) -> Tensor:
        """Scale the loss of a part so that the part, which counts by its samples, counts by its weight."""
        weight = self._read_weight(step.divisor)
        if not weight:
            stop_nan(loss)
        self._factor = weight / total_weight / self.share
        return loss * self._factor

    def _differentiate(self, loss: Tensor) -> None:
        module = self.passes.module
        # In 16 bits, each sample gets the gradient that it has in the whole batch, so that both underflow alike.
        seed = self.group.seed = self.share if self._noiseless.has_16_bits else _LOSS_SCALE
        module.zero_grad()
        if not loss.requires_grad:
            return
        trained = {name: one for name, one in module.named_parameters() if one.requires_grad and not is_lazy(one)}
        accumulators = {name: get_gradient_edge(parameter).node for name, parameter in trained.items()}
        with ExitStack() as hooks:
            for name, node in accumulators.items():
                hooks.enter_context(node.register_hook(partial(self._take_gradient, name, trained[name], seed)))
            # Given a tensor instead of an edge, torch would leave `WithoutNoise`, which recomputed layers need.
            # Given the seed as a gradient, it would import sympy, which takes a third of a second.
            torch.autograd.backward([get_gradient_edge(loss * seed)])
        taken = self.gradients
        self.gradients = {f"'{name}'": taken[name] for name in trained if name in taken}  # in the model's order

    def _take_gradient(self, name: str, parameter: Tensor, seed: float, *_: object) -> None:
        """Keep a few elements of a gradient, and free it at once. A reentrant checkpoint may add to it again."""
        if parameter.grad is not None:
            self.gradients[name] = sample_elements(parameter.grad) / seed + self.gradients.get(name, 0)
            parameter.grad = None

    def _run_manual_step(self, trial: TrialStep, module: nn.Module, batch: Any, optimizers: Any) -> Any:
        """Run a step with optimizers of its own, and note their gradients wherever training would average them."""
        listed = as_list(optimizers)
        averaged: set[Optimizer] = set()
        turns = count(1)

        def note(optimizer: Optimizer) -> None:
            parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
            self._note_gradients(f" in step {next(turns)}", parameters)

        def average(index: int) -> None:
            note(listed[index])
            averaged.add(listed[index])

        def take_step(optimizer: Optimizer, skip_step: Any, *arguments: Any, **keywords: Any) -> Any:
            returned = skip_step(*arguments, **keywords)
            if optimizer not in averaged:
                note(optimizer)
            averaged.discard(optimizer)
            return returned

        for optimizer in listed:
            vars(optimizer)["step"] = partial(take_step, optimizer, optimizer.step)
        with averaging_by(average, optimizers), _ScaledBackward(self._noiseless):
            return trial.function(module, batch, optimizers)

    def _note_gradients(self, suffix: str, parameters: Iterable[Tensor]) -> None:
        names: dict[Tensor, str] = {parameter: name for name, parameter in self.passes.module.named_parameters()}
        for parameter in parameters:
            if parameter.grad is not None and parameter in names:
                self.gradients[f"'{names[parameter]}'{suffix}"] = sample_elements(parameter.grad)

    def _read_buffers(self) -> dict[str, Tensor]:
        tensors = named_tensors(self.passes.module) if self.passes.buffers else {}
        return {name: sample_buffer(tensors[name]) for name in self.passes.buffers if name in tensors}


def _list_numbers(value: Any) -> list[Tensor]:
    """The tensors, arrays and numbers in a variable."""
    leaves = [leaf for leaf in list_leaves(value) if is_array(leaf) or isinstance(leaf, Number)]
    return [leaf if isinstance(leaf, Tensor) else torch.from_numpy(np.array(leaf, ndmin=1)) for leaf in leaves]


class _ScaledBackward(TorchFunctionMode):
    """Scales up the losses whose `backward()` a step calls, so that any clipping of their gradients takes effect."""

    def __init__(self, noiseless: WithoutNoise) -> None:
        super().__init__()
        self._noiseless = noiseless

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        if func is Tensor.backward and not self._noiseless.has_16_bits:
            args = [args[0] * _LOSS_SCALE, *args[1:]]
        return func(*args, **(kwargs or {}))
