"""Whether a model gives logits, probabilities or their logarithms, where its loss does not tell.

Without `output_kind`, nnlo guesses from the range of the outputs. For that, it runs the model on a few samples with up
to 16 sets of random weights, once for training and once for validation. Outputs that the loss fits to the labels 0 and
1, as a squared error does, then have the threshold 0.5.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from nnlo.adapter import adapter_of
from nnlo.errors import OptionsError
from nnlo.model.batch_step import StepResult
from nnlo.model.labels import first_tensor
from nnlo.model.losses import Loss, torch_losses
from nnlo.tensors.structure import map_tensors

#: For each `output_kind`, the value above which an output means that its class is present.
THRESHOLDS = {"logits": 0.0, "probabilities": 0.5, "log_probabilities": math.log(0.5)}
#: So many sets of random weights are tried, unless the output has shown both signs before.
_TRIALS = 16
_ROUNDING = 1e-3
#: What functions of torch return, and what they take.
_RETURNED_KINDS = {"sigmoid": "probabilities", "softmax": "probabilities", "log_softmax": "log_probabilities"}
_TAKEN_KINDS = {
    "cross_entropy": "logits",
    "binary_cross_entropy_with_logits": "logits",
    "binary_cross_entropy": "probabilities",
}


class OutputKindRecorder(TorchFunctionMode):
    """Notes which tensors torch's activations return and its losses take, which tells the kind of a step's output."""

    def __init__(self) -> None:
        super().__init__()
        self._kinds: WeakKeyDictionary[torch.UntypedStorage, str] = WeakKeyDictionary()

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = getattr(func, "__name__", "")
        with suppress(RuntimeError):  # sparse tensors, and those within torch.func's transforms, have no storage
            if name in _RETURNED_KINDS:
                self._kinds[result.untyped_storage()] = _RETURNED_KINDS[name]
            elif name in _TAKEN_KINDS and args:
                self._kinds.setdefault(args[0].untyped_storage(), _TAKEN_KINDS[name])
        return result

    def find_kind(self, output: Tensor) -> str | None:
        """The `output_kind` of a tensor or a view of it; None if no call has shown that."""
        return self._kinds.get(output.untyped_storage())


def is_told_by_loss(loss: Loss, result: StepResult) -> bool:
    """Whether the output goes into a named loss or a class of torch, which define what it stands for."""
    return result.loss is None and (loss.labels is not None or type(loss.function) in torch_losses().values())


def refuse_unused_kind(loss: Loss, result: StepResult) -> None:
    """Raise OptionsError if `output_kind` is given, although the loss defines the output in training and validation."""
    if loss.step.output_kind and is_told_by_loss(loss, result) and not loss.step.function(validates=True):
        raise OptionsError(f"the loss {loss.name} already says what the model returns: drop --output-kind")


def observe_threshold(module: nn.Module, loss: Loss, run_step: Callable[[], StepResult]) -> float:
    """The value above which an output means that its class is present.

    That is 0.5 for probabilities and for values that are fitted to the labels 0 and 1, log(0.5) for logarithms of
    probabilities, and 0 for logits.

    `run_step` runs the step on a first batch, always with the same random numbers and without a trace.
    """
    if loss.step.output_kind:
        return THRESHOLDS[loss.step.output_kind]
    result = run_step()
    output = first_tensor(result.output)
    labels = first_tensor(result.labels)
    has_label_for_each = output.numel() == labels.numel()
    # The range of 0 and of the outputs, also with other weights: a few logits may well lie from 0 to 1.
    generator = torch.Generator().manual_seed(0)
    lowest = highest = 0.0
    for trial in range(_TRIALS + 1):
        if trial:
            with _random_weights(module, generator, keeps_signs=trial % 2 == 0), suppress(OptionsError):
                output = first_tensor(run_step().output)
        values = output.detach().float().nan_to_num()
        lowest = min(lowest, float(values.min()))
        highest = max(highest, float(values.max()))
        if lowest < 0 < highest:
            break
    if lowest >= 0 and highest <= 1 + _ROUNDING:
        return THRESHOLDS["probabilities"]
    if highest <= 0:
        return THRESHOLDS["log_probabilities"]
    if has_label_for_each and bool((labels >= 0).all()) and _fits_labels(module, loss, labels, run_step):
        return THRESHOLDS["probabilities"]
    return THRESHOLDS["logits"]


@contextmanager
def _random_weights(module: nn.Module, generator: torch.Generator, keeps_signs: bool) -> Iterator[None]:
    """Other weights, with large biases. `keeps_signs` is for scalars and vectors that may have to be positive."""
    parameters = {name: weights for name, weights in module.named_parameters() if weights.is_floating_point()}
    originals = {name: weights.data for name, weights in parameters.items()}
    try:
        for name, original in originals.items():
            values = torch.randn(original.shape, generator=generator, device="cpu").to(original)
            if name.endswith("bias"):
                values *= 3
            elif original.dim() > 1:
                values /= math.sqrt(original.shape[1:].numel())
            elif keeps_signs:
                values = values.copysign(original)
            parameters[name].data = values
        yield
    finally:
        for name, original in originals.items():
            parameters[name].data = original


def _fits_labels(module: nn.Module, loss: Loss, labels: Tensor, run_step: Callable[[], StepResult]) -> bool:
    """Whether the loss is lower for the labels as output than for -1 and 2, which as logits would be more certain."""

    def compute_loss(values: Tensor) -> float:
        def substitute(output: Tensor) -> Tensor:
            if output.numel() != values.numel():
                return output
            return values.reshape(output.shape).to(output, copy=True)

        def hook(owner: nn.Module, inputs: Any, output: Any) -> Any:
            return map_tensors(output, substitute)

        with nn.Module.register_forward_hook(adapter_of(module).model, hook):  # TorchScript hides this method
            return float(loss.of(run_step()).detach())

    classes = (labels > 0.5).float()
    with suppress(Exception):  # a loss may differentiate the output, or refuse these values
        return compute_loss(classes) < compute_loss(3 * classes - 1)
    return False
