"""Finds out on a first batch how a model comes to a loss of its own, and what that is the mean over."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from nnlo.model.batch_step import IGNORED_LABEL, BatchStep, BatchWeight, StepResult
from nnlo.model.inputs import list_label_keywords
from nnlo.model.inspect.cross_entropies import TargetRecorder
from nnlo.model.inspect.state import SavedState
from nnlo.model.step.modes import eval_without_grad
from nnlo.tensors.structure import clone_batch


def may_give_loss(step: BatchStep) -> bool:
    """Whether the step takes the loss from a torch model, if that returns one."""
    return type(step) is BatchStep and not step.training and step.prefers_model_loss


def find_label_name(step: BatchStep, state: SavedState, x: Any, y: Any) -> str:
    """The step's `label_name` with which the model gives a loss for this batch; "" if it needs none, or has no loss."""
    if not may_give_loss(step):
        return ""
    module = state.module

    def has_loss(name: str) -> bool:
        with suppress(Exception), state.undoing(), torch.random.fork_rng(devices=[]), eval_without_grad(module):
            return replace(step, label_name=name).run_with_amp(module, *clone_batch((x, y))).loss is not None
        return False

    names = list_label_keywords(module, x)
    if not names or has_loss(""):
        return ""
    return next(filter(has_loss, names), "")


def find_loss_weight(
    result: StepResult, recorder: TargetRecorder, samples: int, run_with: Callable[[Any], object]
) -> tuple[BatchWeight, bool]:
    """What a batch counts with, and whether that is known to be what the model's loss is the mean over.

    `recorder` has watched the forward pass that has given `result`. `run_with` runs the model on the batch once more,
    with other labels in the place of `result.labels`.
    """
    logits = result.output
    labels = result.labels
    has_classes = isinstance(labels, Tensor) and labels.dtype is torch.int64 and labels.dim() > 0
    has_logits = has_classes and isinstance(logits, Tensor) and logits.shape[:-1] == labels.shape
    if has_logits:
        classes = _counted(labels)
        has_logits = bool(((classes >= 0) & (classes < logits.shape[-1])).all())
    if has_logits and (weight := _compare_with_cross_entropy(result)):
        return weight, True
    if has_classes:
        for target in recorder.targets:
            if weight := _match_target(target, labels, run_with):
                return weight, True
    if recorder.has_ctc_mean and not recorder.targets:
        return BatchWeight.SAMPLES, True
    is_known = all(len(_counted(target)) == samples for target in recorder.targets)
    if has_classes and getattr(logits, "shape", None) != labels.shape:
        is_known &= labels.shape == (samples,) and len(_counted(labels)) == samples
    return BatchWeight.TOKENS if has_logits else BatchWeight.SAMPLES, is_known


def _counted(labels: Tensor) -> Tensor:
    return labels[labels != IGNORED_LABEL]


def _compare_with_cross_entropy(result: StepResult) -> BatchWeight | None:
    """The labels whose cross entropy with the logits is the loss; None if it has further terms, or is another."""
    assert result.loss is not None
    candidates = {BatchWeight.TOKENS: (result.output, result.labels)}
    if result.labels.dim() > 1:
        candidates[BatchWeight.NEXT_TOKENS] = (result.output[..., :-1, :], result.labels[..., 1:])
    errors = {
        weight: float((F.cross_entropy(scores.flatten(0, -2).float(), classes.flatten()) - result.loss).detach().abs())
        for weight, (scores, classes) in candidates.items()
    }
    closest = min(errors, key=errors.__getitem__)
    return closest if errors[closest] <= 1e-5 * float(result.loss.detach().abs()) else None


def _match_target(target: Tensor, labels: Tensor, run_with: Callable[[Any], object]) -> BatchWeight | None:
    """Which of the labels a cross entropy with this target counts; None if it counts others."""
    counts_all = torch.equal(_counted(target), _counted(labels))
    counts_next = labels.dim() > 1 and torch.equal(_counted(target), _counted(labels[..., 1:]))
    if counts_all and counts_next:  # this batch has no first label; one would count if unshifted or behind a prompt
        counts_all = len(target) > labels.numel() or torch.equal(target, labels.flatten())
        if not counts_all and 0 < len(target) == len(_counted(target)):  # selected tokens do not show their places
            filled = labels.clone()
            filled[..., 0] = _counted(labels)[0]
            with TargetRecorder() as recorder:
                run_with(filled)
            counts_all = any(torch.equal(_counted(other), _counted(filled)) for other in recorder.targets)
    if counts_all:
        return BatchWeight.TOKENS
    return BatchWeight.NEXT_TOKENS if counts_next else None
