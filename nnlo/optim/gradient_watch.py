"""Follows what a manual step does to its gradients between a backward pass, their averaging and the optimizer's step.

`AveragedGradients` spares a second all-reduce. `GradientChanges` serves only a warning and `nnlo check`.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable, Sequence

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from nnlo.logs import LOG
from nnlo.observer import Observer
from nnlo.torch_compat import is_in_backward_pass

#: Changes are looked for in this many batches, so that a long training does not pay for the norms.
_WATCHED_BATCHES = 100
#: Two factors that agree to this share are the same factor, rounded differently.
_TOLERANCE = 1e-4
#: A factor below this is taken for that of a `GradScaler`, with which one worker alone may skip a step.
_LOSS_SCALE = 2.0**-10
_WARNING = (
    "the step changes its gradients between backward() and step(), so each worker clips or scales only the gradient "
    "of its own samples: call nnlo.average_gradients(optimizer) right after backward()"
)


class _BackwardHooks:
    """Calls a function with each parameter to whose `.grad` a backward pass has added."""

    def __init__(self, function: Callable[[Tensor], None]) -> None:
        self._function = function
        self._handles: dict[Tensor, RemovableHandle] = {}

    def add(self, parameters: Iterable[nn.Parameter]) -> None:
        for parameter in parameters:
            if parameter not in self._handles:
                requires_grad = parameter.requires_grad
                parameter.requires_grad = True  # torch refuses a frozen parameter, which the step may yet unfreeze
                handle = parameter.register_post_accumulate_grad_hook(self._function)  # type: ignore[no-untyped-call]
                self._handles[parameter] = handle
                parameter.requires_grad = requires_grad

    def remove(self) -> None:
        for handle in self._handles.values():
            handle.remove()
        self._handles.clear()


class AveragedGradients:
    """The gradients that `nnlo.average_gradients` has averaged, until a backward pass or an assignment renews them."""

    def __init__(self) -> None:
        self._gradients: dict[Tensor, Tensor | None] = {}
        self._hooks = _BackwardHooks(self._forget)

    def add(self, parameters: Sequence[nn.Parameter]) -> None:
        """Note that these parameters now have the mean gradient of all workers."""
        self._gradients.update((parameter, parameter.grad) for parameter in parameters)
        self._hooks.add(parameters)

    def take(self, parameters: Sequence[nn.Parameter]) -> bool:
        """Return whether all these parameters still have the mean, and forget them, since a step uses it up."""
        known = self._gradients
        are_averaged = all(parameter in known and known[parameter] is parameter.grad for parameter in parameters)
        for parameter in parameters:
            self._forget(parameter)
        return are_averaged

    def end_batch(self) -> None:
        """Forget all gradients, and leave no hook on the model."""
        self._gradients.clear()
        self._hooks.remove()

    def _forget(self, parameter: Tensor) -> None:
        self._gradients.pop(parameter, None)


class GradientChanges:
    """Warns once if a step changes its gradients before they are averaged, as by clipping.

    It compares norms, and not the tensors' versions: a write to `.grad.data` changes no version, and reading a norm by
    `clip_grad_norm_(parameters, inf)` does. Zeroing and a constant factor commute with the mean, and get no warning.

    Args:
        warns: Whether this worker shows the warning. The other workers watch only for `nnlo check`.
    """

    def __init__(self, warns: bool) -> None:
        self._warns = warns
        self._batches = 0
        self._norms: dict[Tensor, Tensor] = {}  # after the last backward pass
        self._left_over: dict[Tensor, weakref.ref[Tensor]] = {}  # the gradients that another optimizer's step has left
        self._first_factors: dict[int, float] = {}  # by the number of the optimizer
        self._hooks = _BackwardHooks(self._note_norm)

    def begin_batch(self, parameters: Iterable[nn.Parameter]) -> None:
        """Watch these parameters in this batch, if that is still needed."""
        self._batches += 1
        if Observer.current or (self._warns and self._batches <= _WATCHED_BATCHES):
            self._hooks.add(parameters)

    def end_batch(self) -> None:
        """Forget all norms, and leave no hook on the model."""
        self._norms.clear()
        self._left_over.clear()
        self._hooks.remove()

    def check(self, optimizer: int, parameters: Sequence[nn.Parameter]) -> None:
        """Call this right before the gradients of the optimizer with this number and these parameters are averaged."""
        factor = self._measure_factor(parameters)
        self._left_over |= {other: weakref.ref(other.grad) for other in self._norms if other.grad is not None}
        if factor is None:
            return
        if Observer.current and factor != 1:
            Observer.current.see_changed_gradients()
        is_constant = math.isclose(factor, self._first_factors.setdefault(optimizer, factor), rel_tol=_TOLERANCE)
        if self._warns and (factor < _LOSS_SCALE or not is_constant):
            LOG.warning(_WARNING)
            self._warns = False

    def _note_norm(self, parameter: Tensor) -> None:
        if parameter.grad is not None:
            self._norms[parameter] = _compute_norm(parameter.grad)
            self._left_over.pop(parameter, None)

    def _measure_factor(self, parameters: Sequence[nn.Parameter]) -> float | None:
        """Return by which factor the norm has changed since the backward pass; None if that cannot be told."""
        norms = []
        for parameter in parameters:
            before = self._norms.pop(parameter, None)
            # A GAN's generator loss leaves gradients in the critic. To assign others in their place is no change.
            is_replaced = parameter in self._left_over and self._left_over[parameter]() is not parameter.grad
            if before is not None and parameter.grad is not None and not is_replaced:
                norms += [before, _compute_norm(parameter.grad)]
        if not norms or is_in_backward_pass():  # an optimizer that steps in a hook comes before our hook
            return None
        pairs = [(old, new) for old, new in torch.stack(norms).view(-1, 2).tolist() if old and new]
        if not pairs:
            return None
        old_norm, new_norm = (math.hypot(*column) for column in zip(*pairs, strict=True))
        return new_norm / old_norm if math.isfinite(old_norm + new_norm) else None


def _compute_norm(gradient: Tensor) -> Tensor:
    values = gradient.detach()
    norm: Tensor = torch.linalg.vector_norm(values.coalesce().values() if values.is_sparse else values)
    return norm
