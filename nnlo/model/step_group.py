"""What the code within a step can ask of the workers that compute the other parts of its batch."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol, TypeVar, cast

import torch
from torch import Tensor

T = TypeVar("T")
Gather = Callable[[Any], Any]


class StepGroup(Protocol):
    """The workers of a step, in `fit` or in an own loop. All make the same calls in the same order.

    A call's `layer` is a number from 1, by which the group finds workers that are at different layers.
    Vectors are float64 on the CPU, and so are their sums.
    """

    @property
    def is_in_step(self) -> bool:
        """Whether the other workers run the current forward pass too, on their parts of its batch."""

    @property
    def is_counted(self) -> bool:
        """False if this worker has a padding batch, whose samples must not enter any statistics."""

    def add_up(self, layer: int, vector: Tensor) -> Tensor:
        """In a forward pass, the sum of the workers' vectors."""

    def add_up_gradients(self, layer: int, vector: Tensor) -> Tensor:
        """In a backward pass, the sum of vectors that are linear in each worker's gradient, at this worker's scale."""


#: How the step that runs in this thread gathers. None outside the steps of nnlo.
_STEP_GATHER: ContextVar[Gather | None] = ContextVar("nnlo gather", default=None)
#: How the open runs of own loops gather, the newest last. A script may call `gather` from any thread.
LOOP_GATHERS: list[Gather] = []


@contextmanager
def gather_by(function: Gather) -> Iterator[None]:
    """A context in which `gather` on this thread returns `function(value)`."""
    token = _STEP_GATHER.set(function)
    try:
        yield
    finally:
        _STEP_GATHER.reset(token)


def gather(value: T) -> T:
    """The rows of the global batch, from the rows of this worker's part."""
    if torch.compiler.is_compiling():  # as a decorator, `disable` would import the compiler in every run
        return cast(T, torch.compiler.disable(gather)(value))  # type: ignore[no-untyped-call]
    function = _STEP_GATHER.get() or (LOOP_GATHERS[-1] if LOOP_GATHERS else None)
    gathered: T = value if function is None else function(value)
    return gathered
