"""Finds the scores of a validation that are sums over a batch's samples: the loss, or further numbers of a step.

A validation weights a mean by the size of its batch. A sum has that factor already, so a short batch would count too
little, and micro-batches would be averaged instead of added. A function does not say which it returns. So the step
runs on a few samples, and again with the same samples added: a sum grows by the same amount whatever the batch holds.
That also finds a sum plus a constant, such as a penalty on the weights. All else keeps counting as a mean.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from nnlo.data.base import split_batch
from nnlo.data.cut import reorder
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.loader import Batch, make_batch
from nnlo.data.plan import ProbeBatch, ValidationDataPlan
from nnlo.io_errors import suppress_unless_io_error
from nnlo.manager.data_probe import has_sample_rows, list_first_rows, read_first_rows, repeat_rows
from nnlo.manager.setup.division.precision import without_amp, without_tf32
from nnlo.manager.setup.probe import StepFacts, adapt_to_facts
from nnlo.model.batch_step import BatchWeight, StepResult
from nnlo.model.checks import run_step
from nnlo.model.global_batch.reductions import LossReduction
from nnlo.model.inspect.reachable import find_iterator
from nnlo.model.inspect.state import SavedState
from nnlo.model.inspect.step_state import get_step_state
from nnlo.model.inspect.trial_modes import WithoutNoise
from nnlo.model.losses import Loss, is_library_loss
from nnlo.model.replica import batch_on_device
from nnlo.model.step.modes import eval_mode
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.structure import list_non_tensors
from nnlo.training.plan.job_plan import JobPlan

#: The most samples that are added to a batch.
_MOST_ADDED = 8
#: The relative change of a score that is put down to rounding: at least so much, and so many times the precision.
_LEAST_TOLERANCE = 1e-3
_EPSILONS = 4
#: With these weights, the step or the model has stated what its loss is the mean over.
_STATED_WEIGHTS = (BatchWeight.GIVEN, BatchWeight.TOKENS, BatchWeight.NEXT_TOKENS)

#: Returns the scores of a batch by name, given the positions of its samples among the first ones of the data.
_Scoring = Callable[[list[int]], dict[str, float]]


def find_summed_scores(
    job: JobPlan, module: nn.Module, facts: StepFacts, plan: ValidationDataPlan, sample: ProbeBatch
) -> list[str]:
    """Return the names of the scores that are sums, if that matters for the batches of `plan`.

    The model, the random generators and the variables that a step reads stay as they are.
    The job's loss has to be on the model's device, and `facts` are those of the validation step.
    """
    if job.earlier.averages_sums or job.request.search_averages_sums:
        return []
    loss = adapt_to_facts(job, facts).loss
    cutter = loss.step.micro_batching
    are_full = plan.source and plan.in_batches_of and plan.samples == plan.batches * plan.source.batch
    has_equal_batches = (plan.batches == 1 or are_full) and not cutter  # in which sums and means count alike
    if facts.weight in _STATED_WEIGHTS or has_equal_batches:
        return []
    has_step = loss.step.function(validates=True) is not None
    gets_outputs = not has_step and bool(loss.step.reduction or not facts.gives_loss)
    if gets_outputs:
        if loss.reduction in (LossReduction.MEAN, LossReduction.SEVERAL_MEANS):
            return []
        # In a user's class, reduction="sum" may refer to another axis than that of the samples.
        if loss.reduction is LossReduction.SUM and (loss.step.reduction or is_library_loss(loss.function)):
            return ["loss"]
    if has_step and find_iterator(get_step_state(module).list_members()):
        return []
    state = SavedState(module, is_sparing=True, is_model_only=not has_step)
    if not gets_outputs:  # micro-batches would be averaged, and so hide a sum
        loss = loss.with_step(replace(loss.step, micro_batching=None))
    loss = without_amp(loss)

    def score(positions: list[int]) -> dict[str, float]:
        return _score(state, loss, _repeat_samples(plan, sample, positions, parameter_dtype(module)))

    most = cutter.most if cutter else plan.source.batch if plan.source else 1
    tolerance = max(_LEAST_TOLERANCE, _EPSILONS * torch.finfo(parameter_dtype(module)).eps)
    # A step may need a full batch, or fail on repeated samples.
    with state, suppress_unless_io_error(job.config.scored_set.flag), warnings.catch_warnings(action="ignore"):
        if (source := plan.source) and source.samples and source.sample_bytes and not sample.bytes_per_sample:
            sample = read_first_rows(source.data, source.samples)  # an evaluation keeps no rows of files
        return _list_sums(score, max(1, min(_MOST_ADDED, most // 3)), tolerance)
    return []


def _list_sums(score: _Scoring, count: int, tolerance: float) -> list[str]:
    """Return the scores to which `count` samples add the same amount in three batches. Means take only two passes."""
    added = list(range(count))
    others = list(range(count, 2 * count))
    once, twice = score(added), score(2 * added)
    growths = {name: twice[name] - value for name, value in once.items()}
    names = [name for name, growth in growths.items() if abs(growth) > tolerance * abs(once[name])]
    for positions in (2 * added, 2 * others):
        if not names:
            break
        before, after = score(positions), score(positions + added)
        margins = {name: tolerance * (abs(growths[name]) + _LEAST_TOLERANCE * abs(after[name])) for name in names}
        names = [name for name in names if abs(after[name] - before[name] - growths[name]) <= margins[name] < math.inf]
    return names


def _repeat_samples(plan: ValidationDataPlan, sample: ProbeBatch, positions: list[int], dtype: torch.dtype) -> Batch:
    """Return a batch of the first samples at these `positions`. Raises ValueError if nnlo cannot make one."""
    batch = sample.to_batch(dtype)
    if has_sample_rows(batch) and not list_non_tensors([batch.x, batch.y]):  # a number could count the samples
        return repeat_rows(batch, positions)
    source = plan.source
    if not (source and source.samples and isinstance(source.data, DatasetData)):
        raise ValueError("the batch has no rows, and its samples have no indices")
    keys = list_first_rows(source.data, source.samples)
    collated = source.data.read_batch(reorder(keys, np.array(positions) % len(keys)), 0)
    return make_batch(source.data, *split_batch(collated), dtype, len(positions))


def _score(state: SavedState, loss: Loss, batch: Batch) -> dict[str, float]:
    module = state.module
    with isolated_rng(0), state.undoing(locks_arrays=True), eval_mode(module), without_tf32():
        x, y = batch_on_device(batch, module)
        with WithoutNoise():
            result = run_step(module, x, y, loss, validates=True, samples=batch.samples)
            value = loss.of(result).detach()
    return {name: float(number) for name, number in {"loss": value, **result.numbers}.items()}


class SumRecorder(TorchFunctionMode):
    """Watches a real call of a step for signs of a sum, so that an evaluation calls other steps only on its batches.

    Args:
        samples: The size of the batch.
    """

    def __init__(self, samples: int) -> None:
        super().__init__()
        self._samples = samples  # of the batch
        self._has_sign = False
        self._counts: list[Tensor] = []

    def may_have_summed(self, result: StepResult) -> bool:
        """Return whether the step has reduced floats by anything but a mean, or has returned a count as a number."""
        return self._has_sign or not set(map(float, self._counts)).isdisjoint(map(float, result.numbers.values()))

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if not (isinstance(result, Tensor) and result.numel() == 1):
            return result
        name = getattr(func, "__name__", "")
        is_mean = name in ("mean", "nanmean") or (kwargs or {}).get("reduction") in ("mean", "batchmean")
        if "mul" in name and any(type(arg) is int and arg % self._samples == 0 for arg in args):  # mean * len(x)
            self._has_sign = True
        elif not is_mean and any(isinstance(arg, Tensor) and arg.numel() > 1 for arg in args):
            if result.is_floating_point():
                self._has_sign = True
            elif name == "sum":
                self._counts.append(result.detach())
        return result
