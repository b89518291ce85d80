"""What the code within a step can ask of the workers that compute the other parts of its batch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any, Protocol, Self, TypeVar

import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.runtime.accelerator import has_streams
from nnlo.tensors.named import as_real
from nnlo.tensors.rows import list_rows, replace_rows
from nnlo.tensors.structure import list_non_tensors
from nnlo.torch_compat import outside_compiler

T = TypeVar("T")
Gather = Callable[[Any], Any]
AddUp = Callable[[Tensor], Tensor]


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

    @property
    def sums_on_device(self) -> bool:
        """Whether a vector may also be on the worker's GPU, in any type. The host then does not wait for the sum."""

    def add_up(self, layer: int, vector: Tensor) -> Tensor:
        """In a forward pass, the sum of the workers' vectors."""

    def add_up_gradients(self, layer: int, vector: Tensor) -> Tensor:
        """In a backward pass, the sum of vectors that are linear in each worker's gradient, at this worker's scale."""


#: How the step that runs in this thread gathers. None outside the steps of nnlo.
_STEP_GATHER: ContextVar[Gather | None] = ContextVar("nnlo gather", default=None)
#: How the open runs of own loops gather, the newest last. A script may call `gather` from any thread.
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

    Call it in a step, in a model's `forward` or in an own loop, before code that relates the samples of a batch to each
    other. Gradients flow back to each worker's own rows, from whatever any worker computes with them. In one process,
    and wherever a rank has the whole batch, as in the validation of `fit`, it returns its argument.

    Take derivatives by the inputs, such as forces, before the call: afterwards, each worker would add its own copy.

    Args:
        value: A tensor, or tensors in tuples, lists and dicts, with the samples along their first axis. Their other
            axes must be the same on all workers. Scalars, such as a learnt temperature, and None stay as they are.

    Returns:
        The same structure, with the rows of all workers in the order of the batch.

    Example:
        >>> def step(model, batch):
        ...     x, y = batch
        ...     output, y = nnlo.gather((model(x), y))
        ...     return dice_loss(output, y)
    """
    function = _STEP_GATHER.get() or (LOOP_GATHERS[-1] if LOOP_GATHERS else None)
    gathered: T = value if function is None else function(value)
    return gathered


def list_rows_to_gather(value: Any) -> list[Tensor]:
    """The tensors that `gather` joins. Raises OptionsError for anything else that may belong to the samples."""
    for other in list_non_tensors(value)[:1]:
        raise OptionsError(f"nnlo.gather() takes tensors, not a {type(other).__name__}: give torch.as_tensor() of it")
    return list_rows(value)


def with_summed_gradients(tensors: Sequence[Tensor], add_up: AddUp, add_up_gradients: AddUp) -> list[Tensor]:
    """Tensors that all workers have alike, whose gradients one call of a `StepGroup` adds up over the workers."""
    tracked = [tensor for tensor in tensors if tensor.requires_grad]
    if not (tracked and torch.is_grad_enabled()):
        return list(tensors)
    summed = iter(_SummedGradients.apply(add_up, add_up_gradients, *tracked))  # type: ignore[no-untyped-call]
    return [next(summed) if tensor.requires_grad else tensor for tensor in tensors]


def choose_backward_sum(add_up: T, add_up_gradients: T) -> tuple[T, T]:
    """The sum for a backward pass, and the sum for the backward pass through that one.

    A derivative with a graph of its own, as for forces or a gradient penalty, is a part of the step's forward pass.
    """
    return (add_up, add_up_gradients) if torch.is_grad_enabled() else (add_up_gradients, add_up)


class _SummedGradients(torch.autograd.Function):
    """See `with_summed_gradients`."""

    @staticmethod
    def forward(context: Any, add_up: AddUp, add_up_gradients: AddUp, *tensors: Tensor) -> tuple[Tensor, ...]:
        context.sums = (add_up, add_up_gradients)
        return tuple(tensor.clone() for tensor in tensors)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return None, None, *_Sums.apply(*choose_backward_sum(*context.sums), *gradients)  # type: ignore[no-untyped-call]


class _Sums(torch.autograd.Function):
    """The sums of tensors over the workers by `add_up`. Their gradients are sums by its `adjoint`."""

    @staticmethod
    def forward(context: Any, add_up: AddUp, adjoint: AddUp, *tensors: Tensor) -> tuple[Tensor, ...]:
        context.swapped = (adjoint, add_up)
        hosts = [as_real(tensor.cpu().resolve_conj()) for tensor in tensors]
        total = add_up(torch.cat([host.flatten().double() for host in hosts]))
        parts = torch.split(total, [host.numel() for host in hosts])
        sums = []
        for part, host, tensor in zip(parts, hosts, tensors, strict=True):
            values = part.to(host.dtype, copy=True).view(host.shape)
            values = torch.view_as_complex(values) if tensor.is_complex() else values
            sums.append(values.to(tensor.device, non_blocking=has_streams(tensor.device)))
        return tuple(sums)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return None, None, *_Sums.apply(*context.swapped, *gradients)  # type: ignore[no-untyped-call]


def stop_nan(loss: Tensor) -> None:
    """Make zeros of NaN in the backward pass of a mean over nothing, which has to run for the other workers' sake."""
    waiting: list[Any] = [loss.grad_fn]
    seen = set()
    while waiting:
        node = waiting.pop()
        if node is not None and node not in seen and not hasattr(node, "variable"):
            seen.add(node)
            waiting += [earlier for earlier, _ in node.next_functions]
            node.register_hook(lambda parts, _: tuple(None if part is None else part.nan_to_num() for part in parts))
