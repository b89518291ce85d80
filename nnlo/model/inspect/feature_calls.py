"""Observes whether a user's step gives the model the features of its batch as they are.

Only then does nnlo know what the model takes: it can predict without the step, and score the step's outputs.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from operator import is_
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from nnlo.model.inputs import are_arguments_of
from nnlo.tensors.structure import list_held_tensors
from nnlo.torch_compat import tensor_version

_LOSSES = (
    *(F.cross_entropy, F.nll_loss, F.binary_cross_entropy, F.binary_cross_entropy_with_logits),
    *(F.mse_loss, F.l1_loss, F.smooth_l1_loss, F.huber_loss),
)


@contextmanager
def watch_feature_calls(module: nn.Module, features: Any) -> Iterator[list[Any]]:
    """A context that lists the outputs of those calls of `module` that get just the unchanged `features`.

    An output that was changed in place is None. The list is filled on exit. Calls within compiled code are not seen.
    """
    outputs: list[Any] = []
    returned: list[_Snapshot] = []
    given = _Snapshot(features)
    are_plain: list[bool] = []  # a stack, since a model may call itself

    def before(called: nn.Module, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        if not torch.compiler.is_compiling() and called is module:  # a copy of the model has these hooks too
            are_plain.append(given.is_current() and are_arguments_of(module, features, args, kwargs))

    def after(called: nn.Module, _: Any, output: Any) -> None:
        if not torch.compiler.is_compiling() and called is module and are_plain.pop():
            returned.append(_Snapshot(output))

    if not _takes_hooks(module):
        yield outputs
        return
    with module.register_forward_pre_hook(before, prepend=True, with_kwargs=True), module.register_forward_hook(after):
        yield outputs
    outputs.extend(each.value if each.is_current() else None for each in returned)


def _takes_hooks(module: nn.Module) -> bool:
    return not isinstance(module, getattr(torch.jit, "RecursiveScriptModule", ()))


class _Snapshot:
    """Tells whether a tensor in a structure has been written to, or replaced."""

    def __init__(self, value: Any) -> None:
        self.value = value
        self._tensors = list_held_tensors(value)
        self._versions = [None if tensor.is_inference() else tensor_version(tensor) for tensor in self._tensors]

    def is_current(self) -> bool:
        now = _Snapshot(self.value)
        return now._versions == self._versions and all(map(is_, now._tensors, self._tensors))


class LabelWatcher(TorchFunctionMode):
    """Notes whether torch's losses get other values in the place of `labels`, such as `labels - 1`."""

    def __init__(self, labels: Any) -> None:
        super().__init__()
        # Tokens may be shifted, which the metrics find out for themselves.
        is_plain = isinstance(labels, Tensor) and (labels.is_floating_point() or labels.shape[1:].numel() == 1)
        self._labels = labels if is_plain else None
        self._are_equal: list[bool] = []

    @contextmanager
    def watch_around(self, module: nn.Module) -> Iterator[None]:
        """Watch the step's code, but not the model's: under any mode, that is slower, and an encoder pads otherwise."""
        depth = 0

        def leave(*_: object) -> None:
            nonlocal depth
            if not torch.compiler.is_compiling():
                depth += 1
                entered.close()

        def come_back(*_: object) -> None:
            nonlocal depth
            if not torch.compiler.is_compiling() and not (depth := depth - 1):
                entered.enter_context(self)

        owners = {module, *(part for part in module.modules() if isinstance(part, nn.TransformerEncoder))}
        with ExitStack() as hooks, ExitStack() as entered:
            for owner in filter(_takes_hooks, owners):
                hooks.enter_context(owner.register_forward_pre_hook(leave))
                hooks.enter_context(owner.register_forward_hook(come_back, always_call=True))
            entered.enter_context(self)
            yield

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        labels = self._labels
        is_loss = not torch.compiler.is_compiling() and func in _LOSSES
        if is_loss and labels is not None and args[1].numel() == labels.numel():
            sides = (side.flatten() for side in args[:2])  # a symmetric loss may get the labels first
            self._are_equal.append(any(torch.equal(side, labels.flatten().to(side)) for side in sides))
        return func(*args, **(kwargs or {}))

    @property
    def has_other_labels(self) -> bool:
        return bool(self._are_equal) and not any(self._are_equal)
