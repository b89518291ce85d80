"""`nnlo.gather`, and the collectives that layers can call within a step whose batch is split among the workers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from numbers import Number
from typing import Any, NoReturn, Protocol, Self, TypeVar

import numpy as np
import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.observer import Observer
from nnlo.tensors.rows import list_rows, replace_rows
from nnlo.tensors.structure import list_non_tensors, map_leaves
from nnlo.torch_compat import is_in_vmap, is_transformed, outside_compiler

T = TypeVar("T")
Gather = Callable[[Any], Any]


class StepGroup(Protocol):
    """The all-reduces by which layers such as BatchNorm reach the other workers, in `fit` or a custom loop.

    All workers must make the same calls in the same order. `layer` numbers the caller from 1, so that workers at
    different layers are detected. Vectors and their sums are float64 on the CPU, unless `sums_on_device`.
    """

    @property
    def is_in_step(self) -> bool:
        """Whether the other workers run the current forward pass too, on their parts of its batch."""

    def counts(self, x: Tensor) -> bool:
        """Return False if layer input `x` is of a padding batch: a dummy that must not enter any statistics."""

    @property
    def sums_on_device(self) -> bool:
        """Whether `add_up` also takes GPU vectors of any dtype, for which the host does not wait for the sum."""

    def add_up(self, layer: int, vector: Tensor) -> Tensor:
        """In a forward pass, return the sum of `vector` over all workers (an all-reduce)."""

    def add_up_gradients(self, layer: int, vector: Tensor) -> Tensor:
        """In a backward pass, return the sum over all workers of `vector`, which must be linear in the gradient.

        If the workers' gradients are weighted later, the sum allows for that: it has the scale of this worker's.
        """


#: The implementation of `gather` for the step that runs in this thread; None outside nnlo's steps.
_STEP_GATHER: ContextVar[Gather | None] = ContextVar("nnlo gather", default=None)
#: The implementations of `gather` of the open custom loops, the newest last. A script may gather from any thread.
LOOP_GATHERS: list[Gather] = []


class GatherContext:
    """A context in which `nnlo.gather(value)` on this thread returns `function(value)`; entered for every batch."""

    def __init__(self, function: Gather) -> None:
        self._function = function

    def __enter__(self) -> Self:
        self._token = _STEP_GATHER.set(self._function)
        return self

    def __exit__(self, *_: object) -> None:
        _STEP_GATHER.reset(self._token)


class GatherCalls(GatherContext):
    """Counts `nnlo.gather` calls in a trial step. Each returns its input, with the rows repeated if `doubles`."""

    def __init__(self, doubles: bool = False) -> None:
        super().__init__(self._note)
        self._doubles = doubles
        self.count = 0

    def _note(self, value: Any) -> Any:
        self.count += 1
        return replace_rows(value, [torch.cat([rows, rows]) for rows in list_rows(value)]) if self._doubles else value


@outside_compiler
def gather(value: T) -> T:
    """All-gather the workers' parts of a batch into the global batch. Every worker has to make the same calls.

    Call it in a custom training loop, in a step or in a model's `forward`, before code that relates a batch's samples
    to each other. Gradients flow back to each worker's own rows, from whatever any worker computes with them. It
    returns its argument wherever a rank has the whole batch: in one process, in the validation of `fit`, and on a
    loader that is not prepared.

    Take derivatives, such as forces, first. A derivative of gathered rows alone, or by weights, is not that of one
    process, and is refused or gets a warning.

    Args:
        value: A tensor, or tensors in tuples, lists, dicts and dataclasses, with the samples along their first axis.
            Their other axes must be the same on all workers. Scalars, such as a learnt temperature, strings and None
            stay as they are.

    Returns:
        The same structure, with the rows of all workers in the order of the batch.

    Example:
        >>> def step(model, batch):
        ...     x, y = batch
        ...     output, y = nnlo.gather((model(x), y))
        ...     return dice_loss(output, y)
    """
    gathered: T = find_gather()(value)
    if Observer.current:
        Observer.current.see_gather(value, gathered)
    return gathered


def find_gather() -> Gather:
    """Return the function that implements `nnlo.gather` now: the step's, the custom loop's, or the identity."""
    return _STEP_GATHER.get() or (LOOP_GATHERS[-1] if LOOP_GATHERS else lambda value: value)


def list_rows_to_gather(value: Any) -> list[Tensor]:
    """Return the tensors in `value` to all-gather. Raise OptionsError for non-tensors that may be per-sample data."""

    def refuse(part: Any) -> NoReturn:
        raise OptionsError(f"nnlo.gather() takes tensors, not a {type(part).__name__}: give torch.as_tensor() of it")

    map_leaves(value, _is_list_of_numbers, refuse)
    for other in list_non_tensors(value):
        if not np.isscalar(other):  # which holds for strings too
            refuse(other)
    rows = list_rows(value)
    check_untransformed(rows)
    return rows


def check_untransformed(tensors: Sequence[Tensor], is_unreadable: Callable[[Tensor], bool] = is_in_vmap) -> None:
    """Raise OptionsError for transformed tensors that the caller cannot read, or whose gradient cannot flow back."""
    tracked = [tensor for tensor in tensors if tensor.requires_grad and torch.is_grad_enabled()]
    if any(map(is_unreadable, tensors)) or any(map(is_transformed, tracked)):
        raise OptionsError(
            "torch.func or a forward-mode derivative leads through a gather: apply it before the gather, or take the "
            "derivative with torch.autograd.grad()"
        )


def _is_list_of_numbers(part: Any) -> bool:
    return type(part) is list and bool(part) and all(isinstance(item, Number) for item in part)


def describe_single_value(tensors: Sequence[Tensor], samples: int) -> str:
    """Return a warning if a one-element float tensor would be gathered as a row despite `samples` > 1; else ""."""
    for tensor in tensors:
        if samples > 1 and tensor.numel() == 1 and tensor.is_floating_point():
            return (
                f"nnlo.gather() takes a tensor of the shape {tuple(tensor.shape)} for a row of each worker: if it is a "
                "temperature or another number for the whole batch, make it a scalar by .squeeze()"
            )
    return ""
