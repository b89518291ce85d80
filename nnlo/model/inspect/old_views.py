"""Notices a step or loss that uses a view of a weight from before the training, such as `weight.detach()`.

Training moves the weights to a flat vector, so such a view keeps the values of the start. The probe of the step is
watched for it, but only if something shares a weight's memory. The garbage collector is not asked for the views, since
it does not list what `gc.freeze` has frozen.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakTensorKeyDictionary

from nnlo.torch_compat import has_storage, may_share_storage

OLD_VIEW_FAULT = (
    "the step, the loss or the model uses a view of a weight that was taken before training, such as weight.detach(), "
    "which would not follow the weight: take the view where it is used, or clone() it to keep the values"
)
#: Functions that read no values of their arguments. `detach` is how a trial saves the model's attributes.
_READ_NONE = {
    *(torch.empty_like, torch.zeros_like, torch.ones_like, torch.full_like, torch.rand_like, torch.randn_like),
    *(Tensor.new_empty, Tensor.new_zeros, Tensor.new_ones, Tensor.new_full, Tensor.new_tensor, Tensor.detach),
}
#: Functions that take only a shape, a dtype or a device from the arguments after the first.
_READ_FIRST = {Tensor.to, Tensor.type_as, Tensor.view_as, Tensor.reshape_as, Tensor.expand_as}


class OldViews(TorchFunctionMode):
    """Notes the tensors in a trainable parameter's memory that watched code computes with, but has not made itself.

    Create it before the model moves to its device, with the rank's model, and the user's own if the rank trains a copy.
    """

    def __init__(self, models: Iterable[nn.Module]) -> None:
        super().__init__()
        self._harmless = WeakTensorKeyDictionary()
        self._used = WeakTensorKeyDictionary()
        # Frozen weights and constants may lie in the same storage, beside the bytes of the trainable weights.
        self._spans: dict[torch.UntypedStorage, list[range]] = {}
        for model in models:
            for weight in model.parameters():
                is_dense = type(weight) is nn.Parameter and weight.layout is torch.strided and not weight.is_nested
                if weight.requires_grad and is_dense and may_share_storage(weight):
                    self._spans.setdefault(weight.untyped_storage(), []).append(_find_span(weight))
                    self._harmless[weight] = None

    def watch(self) -> AbstractContextManager[object]:
        """A context whose calls of torch are watched."""
        return self if self._spans else nullcontext()

    @property
    def is_any_used(self) -> bool:
        """Whether an old view was used.

        A view that is gone does not count: autograd functions and TorchScript make new views without being seen.
        """
        return len(self._used) > 0

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        result = func(*args, **kwargs or {})
        if torch.compiler.is_compiling() or not list_tensor_values([result]):
            return result
        if func not in _READ_NONE:
            inputs = args[:1] if func in _READ_FIRST else [*args, *(kwargs or {}).values()]
            for view in filter(self._is_unknown_view, list_tensor_values(inputs)):
                self._used[view] = None
        for view in filter(self._is_unknown_view, list_tensor_values([result])):
            self._harmless[view] = None
        return result

    def _is_unknown_view(self, tensor: Tensor) -> bool:
        """Whether `tensor` lies in the memory of a weight, and is neither a weight nor made by watched code."""
        if type(tensor) not in (Tensor, nn.Parameter) or tensor.layout is not torch.strided or not has_storage(tensor):
            return False
        spans = self._spans.get(tensor.untyped_storage())
        if spans is None or tensor.is_nested or tensor in self._harmless:
            return False
        own = _find_span(tensor)
        return any(own.start < span.stop and span.start < own.stop for span in spans)


def _find_span(tensor: Tensor) -> range:
    """The bytes of its storage from a tensor's first element to its last."""
    first = int(tensor.storage_offset())
    last = first + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return range(first * tensor.itemsize, (last + 1) * tensor.itemsize)


def list_tensor_values(values: Sequence[Any]) -> list[Tensor]:
    """Return the tensors in `values`, including those one level down in lists and tuples."""
    lists = (value if isinstance(value, list | tuple) else [value] for value in values)
    return [item for items in lists for item in items if isinstance(item, Tensor)]
