"""`nnlo.gather`, and the collectives that layers can call within a step whose batch is split among the workers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextvars import ContextVar
from itertools import compress
from typing import Any, Protocol, Self, TypeVar

import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.observer import Observer
from nnlo.tensors.gather.joining import Joined, Joining, join_alone
from nnlo.tensors.gather.parts import ListMemory, Part, Piece
from nnlo.tensors.gather.rows import TensorParts
from nnlo.tensors.rows import list_rows
from nnlo.torch_compat import is_in_vmap, is_transformed, outside_compiler

T = TypeVar("T")
#: Gathers the argument of `nnlo.gather`, or the `Part` of all micro-batches. It returns None if that is a whole batch.
Gather = Callable[[Any], Joined | None]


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
    """A context in which `nnlo.gather(value)` on this thread is done by `function`; entered for every batch."""

    def __init__(self, function: Gather) -> None:
        self._function = function

    def __enter__(self) -> Self:
        self._token = _STEP_GATHER.set(self._function)
        return self

    def __exit__(self, *_: object) -> None:
        _STEP_GATHER.reset(self._token)


class GatherCalls(GatherContext):
    """Counts `nnlo.gather` calls in a trial step. Each returns its input, or with `doubled` so many samples twice.

    `has_outputs` tells whether a call has got a tensor with a gradient.
    """

    def __init__(self, doubled: int = 0) -> None:
        super().__init__(self._note)
        self._doubled = doubled
        self.count = 0
        self.has_outputs = False

    def _note(self, value: Any) -> Joined | None:
        self.count += 1
        tensors = value.tensors if isinstance(value, Part) else list_rows(value)
        self.has_outputs |= any(tensor.requires_grad for tensor in tensors)
        if not self._doubled:
            return None
        pieces = value.pieces if isinstance(value, Part) else [Piece(value, [self._doubled], ListMemory())]
        return join_alone(Part([*pieces, *pieces]))


@outside_compiler
def gather(value: T) -> T:
    """All-gather the workers' parts of a batch into the global batch. Every worker has to make the same calls.

    Call it in a custom training loop, in a step or in a model's `forward`, before code that relates a batch's samples
    to each other. Gradients flow back to each worker's own rows, from whatever any worker computes with them. It
    returns its argument wherever a rank has the whole batch: in one process, in the validation of `fit`, and on a
    loader that is not prepared.

    Take derivatives, such as forces, first. A derivative of gathered rows alone, or by weights, is not that of one
    process, and nnlo cannot refuse all such derivatives.

    Args:
        value: A tensor, or any nesting of tuples, lists, dicts and dataclasses. Tensors have the samples along their
            first axis, and their other axes must be the same on all workers. A tuple holds fields, which are
            gathered one by one. `nnlo.PerSample(items)` is joined item by item, and may hold strings, numbers, dicts
            and tensors of any shapes; so is a list of the batch itself, or a tuple of strings, with an item for each
            sample. Any other list gets a warning if it could hold either samples or fields. Single scalars, such as a
            learnt temperature, single strings and None stay as they are.

    Returns:
        The same structure, with the samples of all workers in the order of the batch.

    Example:
        >>> def step(model, batch):
        ...     x, y = batch
        ...     output, y = nnlo.gather((model(x), y))
        ...     return dice_loss(output, y)
    """
    joined = find_gather()(value)
    gathered: T = joined.fill(value) if joined else value
    if Observer.current:
        Observer.current.see_gather(value, gathered)
    return gathered


def find_gather() -> Gather:
    """Return the step's or the custom loop's implementation of `nnlo.gather`, or else a function that joins nothing."""
    return _STEP_GATHER.get() or (LOOP_GATHERS[-1] if LOOP_GATHERS else lambda _: None)


def is_in_step_of_nnlo() -> bool:
    """Return whether nnlo has called the step or the model that runs in this thread."""
    return _STEP_GATHER.get() is not None


def read_part(value: Any, sizes: Collection[int], memory: ListMemory) -> Part:
    """Take apart what a `Gather` gets. `Piece` describes the other arguments."""
    part = value if isinstance(value, Part) else Part([Piece(value, sizes, memory)])
    check_untransformed(part.tensors)
    return part


def check_untransformed(tensors: Sequence[Tensor], is_unreadable: Callable[[Tensor], bool] = is_in_vmap) -> None:
    """Raise OptionsError for transformed tensors that the caller cannot read, or whose gradient cannot flow back."""
    tracked = [tensor for tensor in tensors if tensor.requires_grad and torch.is_grad_enabled()]
    if any(map(is_unreadable, tensors)) or any(map(is_transformed, tracked)):
        raise OptionsError(
            "torch.func or a forward-mode derivative leads through a gather: apply it before the gather, or take the "
            "derivative with torch.autograd.grad()"
        )


def list_warnings(joining: Joining, parts: Sequence[TensorParts], samples: int) -> list[str]:
    """Return the warnings about a gather with these `parts` of each packed tensor. This worker has `samples`."""
    fields = parts[: len(parts) - joining.columns]
    if samples > 1 and (single := next(filter(_is_one_number, fields), None)) is not None:
        return [
            *joining.doubts,
            f"nnlo.gather() takes a tensor of the shape {(1, *single.row_shapes[0])} for a row of each worker: if it "
            "is a temperature or another number for the whole batch, make it a scalar by .squeeze()",
        ]
    return joining.doubts


def _is_one_number(parts: TensorParts) -> bool:
    """Whether all workers have given the same single float. The rows of a task may be a single one by chance."""
    rows = list(compress(parts.rows, parts.counts))
    if len(rows) < 2 or not all(row.numel() == 1 and row.is_floating_point() for row in rows):
        return False
    return len({row.item() for row in rows}) == 1
