"""What the code within a step can ask of the workers that compute the other parts of its batch."""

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
from nnlo.torch_compat import outside_compiler

T = TypeVar("T")
Gather = Callable[[Any], Any]


class StepGroup(Protocol):
    """The workers of a step, in `fit` or in a custom loop. All make the same calls in the same order.

    A call's `layer` is a number from 1, by which the group finds workers that are at different layers.
    Vectors are float64 on the CPU, and so are their sums.
    """

    @property
    def is_in_step(self) -> bool:
        """Whether the other workers run the current forward pass too, on their parts of its batch."""

    def counts(self, x: Tensor) -> bool:
        """False if a layer's input comes from a padding batch, whose samples must not enter any statistics."""

    @property
    def sums_on_device(self) -> bool:
        """Whether a vector may also be on the worker's GPU, in any type. The host then does not wait for the sum."""

    def add_up(self, layer: int, vector: Tensor) -> Tensor:
        """In a forward pass, the sum of the workers' vectors."""

    def add_up_gradients(self, layer: int, vector: Tensor) -> Tensor:
        """In a backward pass, the sum of vectors that are linear in each worker's gradient, at this worker's scale."""


#: How the step that runs in this thread gathers. None outside the steps of nnlo.
_STEP_GATHER: ContextVar[Gather | None] = ContextVar("nnlo gather", default=None)
#: How the open runs of custom loops gather, the newest last. A script may call `gather` from any thread.
LOOP_GATHERS: list[Gather] = []


class GatherContext:
    """A context in which `gather` on this thread returns `function(value)`. It is entered for every batch."""

    def __init__(self, function: Gather) -> None:
        self._function = function

    def __enter__(self) -> Self:
        self._token = _STEP_GATHER.set(self._function)
        return self

    def __exit__(self, *_: object) -> None:
        _STEP_GATHER.reset(self._token)


class GatherCalls(GatherContext):
    """A context that counts the calls of `gather`, which returns its argument, or with `doubles` each row twice."""

    def __init__(self, doubles: bool = False) -> None:
        super().__init__(self._note)
        self._doubles = doubles
        self.count = 0

    def _note(self, value: Any) -> Any:
        self.count += 1
        return replace_rows(value, [torch.cat([rows, rows]) for rows in list_rows(value)]) if self._doubles else value


@outside_compiler
def gather(value: T) -> T:
    """The rows of the global batch, from those of this worker's part. Every worker has to make the same calls.

    Call it in a custom loop, in a step or in a model's `forward`, before code that relates a batch's samples to each
    other. Gradients flow back to each worker's own rows, from whatever any worker computes with them. It returns its
    argument wherever a rank has the whole batch: in one process, in the validation of `fit`, and on a loader that is
    not prepared.

    Take derivatives, such as forces, before the call. `torch.autograd.grad` of gathered rows is refused.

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
    """What `gather` does at this place."""
    return _STEP_GATHER.get() or (LOOP_GATHERS[-1] if LOOP_GATHERS else lambda value: value)


def list_rows_to_gather(value: Any) -> list[Tensor]:
    """The tensors that `gather` joins. Raises OptionsError for anything else that may have a row for each sample."""

    def refuse(part: Any) -> NoReturn:
        raise OptionsError(f"nnlo.gather() takes tensors, not a {type(part).__name__}: give torch.as_tensor() of it")

    map_leaves(value, _is_list_of_numbers, refuse)
    for other in list_non_tensors(value):
        if not np.isscalar(other):  # which holds for strings too
            refuse(other)
    return list_rows(value)


def _is_list_of_numbers(part: Any) -> bool:
    return type(part) is list and bool(part) and all(isinstance(item, Number) for item in part)


def describe_single_value(tensors: Sequence[Tensor], samples: int) -> str:
    """A warning if a part of several samples has a single number with an axis, which is joined like a row; or ""."""
    for tensor in tensors:
        if samples > 1 and tensor.numel() == 1 and tensor.is_floating_point():
            return (
                f"nnlo.gather() takes a tensor of the shape {tuple(tensor.shape)} for a row of each worker: if it is a "
                "temperature or another number for the whole batch, make it a scalar by .squeeze()"
            )
    return ""
