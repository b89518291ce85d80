"""Follows what a manual step does to its gradients between a backward pass, their averaging and the optimizer's step.

`AveragedGradients` spares a second all-reduce. `GradientChanges` finds clipping that comes before the averaging.
"""

from __future__ import annotations

import math
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from nnlo.errors import TrainingError
from nnlo.logs import LOG
from nnlo.observer import Observer
from nnlo.torch_compat import is_in_backward_pass

#: Changes are looked for in this many batches, so that a long training does not pay for the norms.
_WATCHED_BATCHES = 100
#: Two norms that agree to this share are the same norm, rounded differently. Types of 16 bits need more.
_TOLERANCE = 1e-4
#: Two norms are clearly different if they differ by this share, and by `_DISTINCT_TOLERANCES` times the tolerance.
_DISTINCT = 0.01
_DISTINCT_TOLERANCES = 10
#: So many different norms in a row must shrink to one value. With fewer, that could be chance.
_CLIPPED_NORMS = 3
#: In 16 bits, norms agree by chance more often.
_CLIPPED_ROUNDED_NORMS = 4
_FAULT = (
    "the step changes its gradients between backward() and step(), so each worker clips only the gradient of "
    "its own samples: call nnlo.average_gradients(optimizer) right after backward()"
)

#: The two results of `_compute_norms` for a gradient: after the backward pass, and before it is averaged.
_Change = tuple[list[float], list[float]]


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


class _Ceiling:
    """Notices that different norms always shrink to the same value, which is the mark of clipping."""

    def __init__(self) -> None:
        self._limit = math.nan
        self._last_norm = math.nan
        self._count = 0

    def observe(self, old: float, new: float, tolerance: float) -> bool:
        """Take a norm from before and after the step's change; return whether it has been clipped often enough."""
        if new >= old * (1 - tolerance):
            return False
        if not math.isclose(new, self._limit, rel_tol=tolerance):
            self._limit = new
            self._last_norm = old
            self._count = 1
        elif not math.isclose(old, self._last_norm, rel_tol=max(_DISTINCT, _DISTINCT_TOLERANCES * tolerance)):
            self._last_norm = old
            self._count += 1
        return self._count >= (_CLIPPED_ROUNDED_NORMS if tolerance > _TOLERANCE else _CLIPPED_NORMS)


class _Norms(NamedTuple):
    """The norms of some gradients, each of which one way of clipping limits."""

    total: float
    largest_tensor: float
    largest_element: float

    @classmethod
    def of(cls, tensors: Sequence[Sequence[float]]) -> _Norms:
        """Combine the results of `_compute_norms` for one or more tensors."""
        lengths, elements = zip(*tensors, strict=True)
        return cls(math.hypot(*lengths), max(lengths), max(elements))


class GradientChanges:
    """Refuses, or warns once of, a step that clips its gradients before they are averaged.

    Other changes pass, since most commute with the mean, as a mask, a factor and a weight decay do.
    `nnlo check` is told of every change.

    It compares norms, and not the tensors' versions: a write to `.grad.data` changes no version, and reading a norm by
    `clip_grad_norm_(parameters, inf)` does.

    Args:
        reports: Whether this worker reports the clipping. The other workers watch only for `nnlo check`.
        refuses: Whether the result has to be that of one process, so that a warning is not enough.
    """

    def __init__(self, reports: bool, refuses: bool = False) -> None:
        self._reports = reports
        self._refuses = refuses
        self._batches = 0
        self._norms: dict[Tensor, Tensor] = {}  # after the last backward pass
        self._left_over: dict[Tensor, weakref.ref[Tensor]] = {}  # the gradients that another optimizer's step has left
        self._ceilings: defaultdict[tuple[int, str], _Ceiling] = defaultdict(_Ceiling)  # by optimizer and kind of norm
        self._hooks = _BackwardHooks(self._note_norm)

    def begin_batch(self, parameters: Iterable[nn.Parameter]) -> None:
        """Watch these parameters in this batch, if that is still needed."""
        self._batches += 1
        if Observer.current or (self._reports and self._batches <= _WATCHED_BATCHES):
            self._hooks.add(parameters)

    def end_batch(self) -> None:
        """Forget all norms, and leave no hook on the model."""
        self._norms.clear()
        self._left_over.clear()
        self._hooks.remove()

    def find_clipped(self, optimizer: int, parameters: Sequence[nn.Parameter]) -> dict[Tensor, Any]:
        """Right before the optimizer with this number gets its mean, return the clipped gradients by parameter."""
        changes = self._measure_changes(parameters)
        self._left_over |= {other: weakref.ref(other.grad) for other in self._norms if other.grad is not None}
        if not changes:
            return {}
        before, after = map(_Norms.of, zip(*changes.values(), strict=True))
        if not math.isfinite(before.total + after.total):
            return {}
        if Observer.current and after.total != before.total:
            Observer.current.see_changed_gradients()
        # The step may clip only some of the parameters.
        changes = {parameter: (old, new) for parameter, (old, new) in changes.items() if new != old}
        if not (changes and self._reports):
            return {}
        before, after = map(_Norms.of, zip(*changes.values(), strict=True))
        tolerance = _find_tolerance(parameter for parameter in parameters if parameter.grad is not None)
        kinds = zip(_Norms._fields, before, after, strict=True)
        is_clipped = any(self._ceilings[optimizer, kind].observe(old, new, tolerance) for kind, old, new in kinds)
        return {parameter: parameter.grad for parameter in changes} if is_clipped else {}

    def report(self, clipped: Mapping[Tensor, Tensor]) -> None:
        """After the averaging, report a result of `find_clipped`, unless all workers had these very gradients."""
        tolerance = _find_tolerance(clipped)
        errors = ((one.grad - own, own) for one, own in clipped.items() if one.grad is not None)
        if all(_compute_norms(error)[0] <= tolerance * _compute_norms(own)[0] for error, own in errors):
            return  # as for the parameters that are used only after a gather
        if self._refuses and not Observer.current:  # `nnlo check` has an answer of its own
            raise TrainingError(_FAULT)
        LOG.warning(_FAULT)
        self._reports = False

    def _note_norm(self, parameter: Tensor) -> None:
        if parameter.grad is not None:
            self._norms[parameter] = _compute_norms(parameter.grad)
            self._left_over.pop(parameter, None)

    def _measure_changes(self, parameters: Sequence[nn.Parameter]) -> dict[Tensor, _Change]:
        """Return the norms of each gradient after the backward pass and now, unless it is or was zero."""
        norms: dict[Tensor, Tensor] = {}
        for parameter in parameters:
            before = self._norms.pop(parameter, None)
            # A GAN's generator loss leaves gradients in the critic. To assign others in their place is no change.
            is_replaced = parameter in self._left_over and self._left_over[parameter]() is not parameter.grad
            if before is not None and parameter.grad is not None and not is_replaced:
                norms[parameter] = torch.stack([before, _compute_norms(parameter.grad)])
        if not norms or is_in_backward_pass():  # an optimizer that steps in a hook comes before our hook
            return {}
        pairs = zip(norms, torch.stack(list(norms.values())).tolist(), strict=True)
        return {parameter: (old, new) for parameter, (old, new) in pairs if old[0] and new[0]}


def _find_tolerance(parameters: Iterable[Tensor]) -> float:
    return max(_TOLERANCE, *(2 * torch.finfo(parameter.dtype).eps for parameter in parameters))


def _compute_norms(gradient: Tensor) -> Tensor:
    """The length of a gradient, and the magnitude of its largest element."""
    values = gradient.detach()
    values = values.coalesce().values() if values.is_sparse else values
    length = torch.linalg.vector_norm(values)
    return torch.stack([length, torch.linalg.vector_norm(values, math.inf) if values.numel() else length])
