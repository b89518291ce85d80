"""Losses by Keras' names, by the names of torch's classes, as 'module:callable', or as objects.

Each is the mean over the samples of a batch, so that batches of different sizes can be averaged exactly, weighted by
their numbers of samples.
"""

from __future__ import annotations

import copy
import inspect
import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any, Self

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from nnlo.adapter import is_keras
from nnlo.errors import DataError, OptionsError
from nnlo.model.batch_step import BatchStep, BatchWeight, StepResult
from nnlo.model.global_batch.reductions import LossReduction, find_reduction
from nnlo.model.labels import (
    ClassLabels,
    DefaultLossLabels,
    ElementLabels,
    LabelRule,
    ProbabilityLabels,
    Tensors,
    pair_outputs,
)
from nnlo.model.metric_sums import weighted_sum_names
from nnlo.model.user_code import load_function, user_code
from nnlo.registry import Registry, closest_names
from nnlo.runtime.forks import EndForks

_Function = Callable[..., Tensor]


class _DefaultLossName(str):
    """A name that the user has not given, so that the loss of a model or of a step may take its place."""


DEFAULT_LOSS: str = _DefaultLossName("categorical_crossentropy")
_EPSILON = 1e-7
# By default torch leaves samples of class -100 out of the mean; no label has this value, so all samples count.
_IGNORE_NONE = torch.iinfo(torch.int64).min


@dataclass(frozen=True)
class Loss:
    """A loss function: (output, labels) -> scalar tensor, the mean over the samples, summed over several outputs.

    Attributes:
        name: the name in messages and histories.
        function: computes the mean loss of one output.
        labels: converts and checks the labels; if None, `function` gets them unchanged, lists included.
        classifies: whether accuracy is meaningful.
        threshold: a single output above it means the second of two classes.
        unreduced: `function` without the mean: a value for each element, or for each label where a label spans the
            classes. Only a loss that has it can be weighted.
        step: runs the model on a batch. If it gives a loss itself, `function` is not used.
    """

    name: str
    function: _Function
    labels: LabelRule | None
    classifies: bool = False
    threshold: float = 0.0
    unreduced: _Function | None = None
    step: BatchStep = field(default_factory=BatchStep)

    def __call__(self, output: Tensors, target: Tensors) -> Tensor:
        if self.labels is None:
            with EndForks():
                return _as_scalar(self.function(output, target))
        if isinstance(output, Tensor) and isinstance(target, Tensor):
            return self.function(output, self.labels.prepare(output, target))
        terms = [
            self.function(logits, self.labels.prepare(logits, labels))
            for logits, labels in pair_outputs(output, target)
        ]
        return torch.stack(terms).sum()

    def sum_names(self, metric_names: tuple[str, ...]) -> tuple[str, ...]:
        """The names of the sums behind these metrics, the first of which is "loss"; see `nnlo.model.metric_sums`."""
        return metric_names if self.step.weight is BatchWeight.SAMPLES else weighted_sum_names(metric_names, 1)

    @property
    def weighs_batches(self) -> bool:
        """Whether the gradient of a batch counts with the weight of its loss in the sums, not with its samples."""
        return self.step.weight is not BatchWeight.SAMPLES

    @property
    def has_weightless_terms(self) -> bool:
        """Whether labels without weight may add to the total of the loss all the same."""
        return False

    @property
    def reduction(self) -> LossReduction:
        """What is known of how the function, or a loss that the step can defer, combines the samples."""
        if self.step.reduction:
            return self.step.reduction
        if self.labels is not None:
            return LossReduction.MEAN
        return find_reduction(self.function.function if isinstance(self.function, _KerasLoss) else self.function)

    def of(self, result: StepResult) -> Tensor:
        """The loss of a batch that the step was run on."""
        if result.loss is not None:
            value = result.loss
        elif result.criterion:
            value = result.criterion.function(*result.criterion.arguments)
        else:
            value = self(result.loss_input, result.labels)
        value = _as_scalar(value)
        return value if result.penalty is None else value + result.penalty

    def with_step(self, step: BatchStep) -> Self:
        """The same loss with another step."""
        changed = copy.copy(self)
        object.__setattr__(changed, "step", step)  # `replace` cannot construct the subclasses
        return changed


LOSSES: Registry[Loss] = Registry("loss", "--loss")
_INDICES = ClassLabels(as_indices=True)
_CLASSES = ClassLabels()
_DEFAULT_CLASSES = DefaultLossLabels()
_ELEMENTS = ElementLabels()
_ROWS = ElementLabels(rows=True)
_PROBABILITIES = ProbabilityLabels("binary_crossentropy")


def _categorical_crossentropy(output: Tensor, target: Tensor, reduction: str = "mean") -> Tensor:
    """Cross entropy of logits."""
    try:
        return F.cross_entropy(output, target, ignore_index=_IGNORE_NONE, reduction=reduction)
    except IndexError:
        raise DataError(
            f"labels hold the classes {int(target.min())} to {int(target.max())}, the model has 0 to"
            f" {output.shape[1] - 1}: change its last layer or the labels; --check-data names the files"
        ) from None


def _percentage_error(output: Tensor, target: Tensor, reduction: str = "mean") -> Tensor:
    return 100.0 * _reduce((target - output).abs() / target.abs().clamp_min(_EPSILON), reduction)


def _logarithmic_error(output: Tensor, target: Tensor, reduction: str = "mean") -> Tensor:
    return F.mse_loss(output.clamp_min(_EPSILON).log1p(), target.clamp_min(_EPSILON).log1p(), reduction=reduction)


def _log_cosh(output: Tensor, target: Tensor, reduction: str = "mean") -> Tensor:
    error = output - target
    return _reduce(error + F.softplus(-2.0 * error), reduction) - math.log(2.0)


def _poisson(output: Tensor, target: Tensor, reduction: str = "mean") -> Tensor:
    return _reduce(output - target * (output + _EPSILON).log(), reduction)


def _hinge(output: Tensor, target: Tensor, reduction: str = "mean") -> Tensor:
    """Labels -1 and 1, or 0 and 1."""
    return _reduce(_margins(output, target), reduction)


def _squared_hinge(output: Tensor, target: Tensor, reduction: str = "mean") -> Tensor:
    return _reduce(_margins(output, target).square(), reduction)


def _kl_divergence(output: Tensor, target: Tensor, reduction: str = "mean") -> Tensor:
    """KL(labels || softmax(output)), along the last axis."""
    if reduction == "none":
        return F.kl_div(F.log_softmax(output, -1), target, reduction="none").sum(-1, keepdim=True)
    total = F.kl_div(F.log_softmax(output, -1), target, reduction="sum")
    return total * (output.shape[-1] / output.numel())


def _cosine(output: Tensor, target: Tensor, reduction: str = "mean") -> Tensor:
    """The negative cosine similarity along the last axis: -1 is best."""
    return -_reduce(F.cosine_similarity(output, target, dim=-1).unsqueeze(-1), reduction)


def _reduce(values: Tensor, reduction: str) -> Tensor:
    return values if reduction == "none" else values.mean()


def _margins(output: Tensor, target: Tensor) -> Tensor:
    return (1.0 - _signs(target) * output).clamp_min(0.0)


def _signs(target: Tensor) -> Tensor:
    return torch.where(target == 0, -1.0, target)


def _soft_margin(output: Tensor, target: Tensor, reduction: str = "mean") -> Tensor:
    return F.soft_margin_loss(output, _signs(target), reduction=reduction)


def _probability_crossentropy(output: Tensor, target: Tensor, reduction: str = "mean") -> Tensor:
    try:
        return F.binary_cross_entropy(output, target, reduction=reduction)
    except RuntimeError as error:
        if "between 0 and 1" not in str(error):
            raise
        raise OptionsError(
            "loss 'BCELoss' takes outputs from 0 to 1: end the model with a sigmoid, or give --loss binary_crossentropy"
        ) from None


def _unreduced_kl_div(output: Tensor, target: Tensor) -> Tensor:
    """Values whose mean is KLDivLoss's "batchmean"."""
    return F.kl_div(output, target, reduction="none") * output[0].numel()


def _threshold(labels: LabelRule, classifies: bool) -> float:
    """The decision threshold of a single output: 0.5 if a regression loss fits the labels 0 and 1; 0 for logits."""
    return 0.5 if labels is _ELEMENTS and not classifies else 0.0


def _register(name: str, function: _Function, labels: LabelRule, *aliases: str, classifies: bool = False) -> None:
    unreduced = partial(function, reduction="none")
    LOSSES.register(name, Loss(name, function, labels, classifies, _threshold(labels, classifies), unreduced), aliases)


_register("mean_squared_error", F.mse_loss, _ELEMENTS, "mse")
_register("mean_absolute_error", F.l1_loss, _ELEMENTS, "mae")
_register("huber", F.huber_loss, _ELEMENTS)
_register("binary_crossentropy", F.binary_cross_entropy_with_logits, _PROBABILITIES, classifies=True)
_register("categorical_crossentropy", _categorical_crossentropy, _CLASSES, classifies=True)
_register("sparse_categorical_crossentropy", _categorical_crossentropy, _INDICES, classifies=True)
_register("mean_absolute_percentage_error", _percentage_error, _ELEMENTS, "mape")
_register("mean_squared_logarithmic_error", _logarithmic_error, _ELEMENTS, "msle")
_register("log_cosh", _log_cosh, _ELEMENTS, "logcosh")
_register("poisson", _poisson, _ELEMENTS)
_register("hinge", _hinge, _ELEMENTS, classifies=True)
_register("squared_hinge", _squared_hinge, _ELEMENTS, classifies=True)
_register("kl_divergence", _kl_divergence, _ROWS, "kullback_leibler_divergence", "kld", classifies=True)
_register("cosine_similarity", _cosine, _ROWS)

#: Functions that are used in place of a class of torch.
_REPLACEMENTS = {"BCELoss": _probability_crossentropy, "SoftMarginLoss": _soft_margin}
#: Functions that are used in place of a class of torch with reduction="none", where that is not a value for each label.
_UNREDUCED: dict[str, _Function] = {
    "KLDivLoss": _unreduced_kl_div,
    "MultiLabelSoftMarginLoss": partial(F.binary_cross_entropy_with_logits, reduction="none"),
    **{name: partial(function, reduction="none") for name, function in _REPLACEMENTS.items()},
}
_TORCH_OPTIONS: dict[str, dict[str, object]] = {
    "CrossEntropyLoss": {"ignore_index": _IGNORE_NONE},
    "NLLLoss": {"ignore_index": _IGNORE_NONE},
    "KLDivLoss": {"reduction": "batchmean"},
}
_TORCH_LABELS: dict[str, LabelRule] = {
    "CrossEntropyLoss": _CLASSES,
    "NLLLoss": _INDICES,
    "MultiMarginLoss": _INDICES,
    "MultiLabelMarginLoss": ElementLabels(dtype=torch.int64),
    **{name: ProbabilityLabels(name) for name in ("BCELoss", "BCEWithLogitsLoss", "MultiLabelSoftMarginLoss")},
}
_TORCH_CLASSIFIERS = {
    "CrossEntropyLoss", "NLLLoss", "MultiMarginLoss", "BCELoss", "BCEWithLogitsLoss", "SoftMarginLoss"
}  # fmt: skip
#: The functions of torch.nn.functional that mean the same as a class, by their names.
_FUNCTION_NAMES = {
    "cross_entropy": "CrossEntropyLoss",
    "nll_loss": "NLLLoss",
    "binary_cross_entropy_with_logits": "BCEWithLogitsLoss",
    "mse_loss": "MSELoss",
    "l1_loss": "L1Loss",
    "smooth_l1_loss": "SmoothL1Loss",
    "huber_loss": "HuberLoss",
    "poisson_nll_loss": "PoissonNLLLoss",
}
_BINARY = "BCELoss for probabilities, as torch's binary_cross_entropy takes, or binary_crossentropy for logits"
#: Names that mean one loss in torch, and are close to the name of another loss here.
_TWO_MEANINGS = {
    "binary_cross_entropy": _BINARY,
    "bce": _BINARY,
    "kl_div": "KLDivLoss for log-probabilities, as torch's kl_div takes, or kl_divergence for logits",
}


@cache
def torch_losses() -> dict[str, type[nn.Module]]:
    """torch's loss classes that can be made without arguments and take (output, labels), by name."""
    classes = {name: getattr(nn, name) for name in sorted(dir(nn)) if name.endswith("Loss")}
    return {
        name: cls
        for name, cls in classes.items()
        if _count_required_arguments(cls.forward) == 3 and _count_required_arguments(cls.__init__) == 1
    }


def _count_required_arguments(function: Callable[..., object]) -> int:
    """The number of arguments without a default, including self."""
    return sum(parameter.default is parameter.empty for parameter in inspect.signature(function).parameters.values())


def get_loss(spec: str | Callable[..., Any] | None) -> Loss:
    """The loss that `--loss` names.

    Args:
        spec: a Keras name ("categorical_crossentropy", on logits), a class of torch with or without 'Loss' ("MSE"),
            or a function (output, labels) -> mean over the samples, itself or as 'module:callable'. None, like
            `DEFAULT_LOSS`, stands for the `loss` of the model's output or, if it has none, for cross entropy.

    Raises:
        OptionsError: if there is no such loss, or it has parameters to train.
    """
    if isinstance(spec, Loss):
        return spec
    if spec is None or isinstance(spec, _DefaultLossName):
        return replace(LOSSES[DEFAULT_LOSS], labels=_DEFAULT_CLASSES, step=BatchStep(prefers_model_loss=True))
    if callable(spec):
        name = getattr(spec, "__name__", type(spec).__name__)
        plain, keywords = (spec.func, spec.keywords) if isinstance(spec, partial) and not spec.args else (spec, {})
        with user_code(f"loss '{name}'"):
            if plain is F.cross_entropy or plain is F.nll_loss:  # their classes tell which labels a mean is over
                spec = nn.NLLLoss(**keywords) if plain is F.nll_loss else nn.CrossEntropyLoss(**keywords)
            return _from_function(name, spec() if isinstance(spec, type) else spec)
    if not isinstance(spec, str):
        raise OptionsError(f"loss must be a name or a function of (output, labels), not {spec!r}")
    if ":" in spec:
        return _from_function(spec, load_function(spec, f"loss '{spec}'"))
    if spec in LOSSES:
        return LOSSES[spec]
    if spec in _TWO_MEANINGS:
        raise OptionsError(f"--loss: '{spec}' has two meanings: give {_TWO_MEANINGS[spec]}")
    for name in (spec, f"{spec}Loss", _FUNCTION_NAMES.get(spec)):
        if name in torch_losses():
            return _from_torch(name)
    classes = [name.removesuffix("Loss") for name in torch_losses()]
    similar = closest_names(spec, [*classes, *LOSSES.names], 3)  # which come first, since there are many losses
    hint = f"did you mean {' or '.join(similar)}? Known are" if similar else "choose one of"
    raise OptionsError(
        f"--loss: unknown loss '{spec}': {hint} {', '.join(LOSSES)}, a class of torch.nn with or without 'Loss'"
        f" ({', '.join(classes)}), or module:callable"
    )


@dataclass(frozen=True)
class _KerasLoss:
    """A loss of Keras, which takes the labels first, and as a function gives a value for each sample."""

    function: _Function

    def __call__(self, output: Tensors, target: Tensors) -> Tensor:
        return torch.stack([self.function(labels, one).mean() for one, labels in pair_outputs(output, target)]).sum()


def find_keras_loss(loss: Loss) -> _Function | None:
    """The function or object of Keras that `loss` was made from, if any."""
    return loss.function.function if isinstance(loss.function, _KerasLoss) else None


def is_library_loss(function: object) -> bool:
    """Whether torch or Keras has written a loss. A subclass of the user's does not count, nor a wrapped function."""
    if isinstance(function, _KerasLoss):
        return is_library_loss(function.function)
    if isinstance(function, partial):
        return is_library_loss(function.func)
    if is_keras(function, "Loss") and not is_library_loss(getattr(function, "fn", type(function))):
        return False
    return str(getattr(function, "__module__", "")).startswith(("torch.nn.", "keras."))


def _from_function(name: str, function: _Function) -> Loss:
    """A user's function, which gets output and labels unchanged; one of torch's own can only mean the logits."""
    if is_keras(function, "Loss") or str(getattr(function, "__module__", "")).startswith("keras."):
        return Loss(name, _KerasLoss(function), None)
    if isinstance(function, nn.Module) and any(parameter.requires_grad for parameter in function.parameters()):
        raise OptionsError(
            f"loss '{name}' has parameters, and only the model's are trained: move them into the model, or call"
            " requires_grad_(False) on them"
        )
    kind = next((kind for kind, cls in torch_losses().items() if isinstance(function, cls)), None)
    threshold = 0.5 if function is F.binary_cross_entropy else 0.0
    if kind:
        threshold = _from_torch(kind).threshold
    step = BatchStep(takes_logits=str(getattr(function, "__module__", "")).startswith("torch.nn."))
    return Loss(name, function, None, threshold=threshold, step=step)


def name_torch_loss(loss: Loss) -> Loss:
    """For an instance of one of torch's classes with its default settings, the loss of that name; else `loss`."""
    function = loss.function
    kind = type(function).__name__
    if loss.labels is not None or torch_losses().get(kind) is not type(function):
        return loss
    if kind in ("KLDivLoss", "SoftMarginLoss"):  # by name they take another mean, or other labels
        return loss
    assert isinstance(function, nn.Module)
    default = type(function)()
    settings = [name for name in vars(default) if not name.startswith("_") and name != "training"]
    if list(function.buffers()) or any(getattr(function, key) != getattr(default, key) for key in settings):
        return loss
    return _from_torch(kind).with_step(loss.step)


def find_loss_name(loss: Loss) -> str | None:
    """The name for which `get_loss` gives this loss, or one with the same values; None if there is no such name."""
    named = name_torch_loss(loss)
    if named.labels is not None:
        return named.name
    return next((kind for name, kind in _FUNCTION_NAMES.items() if loss.function is getattr(F, name)), None)


def _from_torch(name: str) -> Loss:
    make = partial(torch_losses()[name], **_TORCH_OPTIONS.get(name, {}))
    function = _REPLACEMENTS.get(name) or make()
    unreduced = _UNREDUCED.get(name) or make(reduction="none")
    labels = _TORCH_LABELS.get(name, _ELEMENTS)
    classifies = name in _TORCH_CLASSIFIERS
    threshold = 0.5 if name == "BCELoss" else _threshold(labels, classifies)
    return Loss(name, function, labels, classifies, threshold, unreduced)


def _as_scalar(value: Tensor) -> Tensor:
    """A loss of one element without its axes, which `backward()` accepts too. The checks report any other result."""
    return value.reshape(()) if isinstance(value, Tensor) and value.dim() and value.numel() == 1 else value
