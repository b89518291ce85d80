"""`nnlo.average_gradients`, by which a manual step gets the mean gradient before its optimizer steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from torch.optim import Optimizer

from nnlo.errors import OptionsError
from nnlo.model.global_batch.step_group import is_in_step_of_nnlo
from nnlo.open_loop import is_loop_training
from nnlo.optim.optimizer_set import as_list
from nnlo.torch_compat import outside_compiler

#: The optimizers of the manual step that runs in this thread, and what averages the gradients of one, by its number.
_OF_STEP: ContextVar[tuple[list[Optimizer], Callable[[int], None]] | None] = ContextVar("nnlo average", default=None)


@contextmanager
def averaging_by(average: Callable[[int], None], optimizers: Any) -> Iterator[None]:
    """A context for a manual step with these `optimizers`, in which `average_gradients` calls `average`."""
    token = _OF_STEP.set((as_list(optimizers), average))
    try:
        yield
    finally:
        _OF_STEP.reset(token)


@outside_compiler
def average_gradients(optimizer: Optimizer) -> None:
    """Average an optimizer's gradients over the workers now, so that the step can clip, unscale or read the mean.

    It is for a step with optimizers of its own, in which `optimizer.step()` would otherwise average them. Call it after
    `backward()`, on all workers alike. Each worker's gradient is weighted by its samples. `optimizer.step()` then
    averages again only if a further backward pass or an assignment to `.grad` has brought a new gradient.

    Nothing is averaged where a worker steps by itself: in one process, in the modes `easgd` and `local`, in
    validation, and outside a training.

    Args:
        optimizer: One of the optimizers that the step has been given.

    Raises:
        OptionsError: For any other optimizer, in a step without optimizers of its own, and in a custom training loop.

    Example:
        >>> loss.backward()
        >>> nnlo.average_gradients(optimizer)
        >>> torch.nn.utils.clip_grad_norm_(generator.parameters(), 1.0)
        >>> optimizer.step()
    """
    if of_step := _OF_STEP.get():
        optimizers, average = of_step
        if optimizer not in optimizers:
            raise OptionsError(
                f"nnlo.average_gradients() got a {type(optimizer).__name__} that is not one of the step's optimizers: "
                "call it with one optimizer from the step's third argument at a time"
            )
        average(optimizers.index(optimizer))
    elif is_loop_training():
        raise OptionsError(
            "nnlo.average_gradients() is not for a custom training loop, where run.backward() does the averaging: "
            "drop the call"
        )
    elif is_in_step_of_nnlo():
        raise OptionsError(
            "nnlo.average_gradients() needs a step with optimizers of its own, step(model, batch, optimizers): drop "
            "the call, and clip with clip_norm or clip_value"
        )
