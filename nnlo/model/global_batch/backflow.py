"""The backward pass of gathered tensors, which adds up the workers' gradients, in `fit` and in custom loops."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import reduce
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from nnlo.errors import OptionsError

T = TypeVar("T")
#: Returns the sum of the workers' vectors, in the type and on the device of this worker's.
AddUp = Callable[[Tensor], Tensor]


class Backflow(NamedTuple):
    """The collectives of the backward pass. Each sum follows a call of `find_used`.

    Attributes:
        find_used: Given which tensors have a gradient on this worker, tells which have one on any worker.
        add_up: The sum for a derivative with a graph, which is a part of the forward pass.
        add_up_gradients: The sum of vectors that are linear in each worker's gradient.
        is_counted: Tells whether this worker's gradient enters the sum.
        is_training: Tells whether a call of `backward` is the one that trains.
    """

    find_used: Callable[[list[bool]], list[bool]]
    add_up: AddUp
    add_up_gradients: AddUp
    is_counted: Callable[[], bool] = lambda: True
    is_training: Callable[[], bool] = lambda: True


def with_summed_gradients(tensors: Sequence[Tensor], flow: Backflow) -> list[Tensor]:
    """Return tensors that all workers have alike, such that their gradients are added up over the workers."""
    tracked = [tensor for tensor in tensors if tensor.requires_grad]
    if not (tracked and torch.is_grad_enabled()):
        return list(tensors)
    summed = iter(_SummedGradients.apply(flow, *tracked))  # type: ignore[no-untyped-call]
    return [next(summed) if tensor.requires_grad else tensor for tensor in tensors]


def choose_backward_sum(add_up: T, add_up_gradients: T) -> tuple[T, T]:
    """The sum for a backward pass, and the sum for the backward pass through that one.

    A derivative with a graph of its own, as for forces or a gradient penalty, is a part of the step's forward pass.
    """
    return (add_up, add_up_gradients) if torch.is_grad_enabled() else (add_up_gradients, add_up)


class _SummedGradients(torch.autograd.Function):
    """The gradients of all tensors travel in one vector. A tensor that no worker's loss has used gets none."""

    @staticmethod
    def forward(context: Any, flow: Backflow, *tensors: Tensor) -> tuple[Tensor, ...]:
        context.set_materialize_grads(False)
        context.backflow = flow
        context.thread = threading.get_ident()
        context.forms = [(tensor.shape, tensor.dtype, tensor.device) for tensor in tensors]
        return tuple(tensor.detach() for tensor in tensors)

    @staticmethod
    def backward(context: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        flow: Backflow = context.backflow
        _check_derivative(context.thread, flow.is_training())
        are_used = flow.find_used([gradient is not None for gradient in gradients])
        used = {number: context.forms[number] for number, is_used in enumerate(are_used) if is_used}
        results: list[Tensor | None] = [None] * len(gradients)
        if not used:
            return None, *results
        shapes, dtypes, devices = zip(*used.values(), strict=True)
        sizes = [shape.numel() for shape in shapes]
        vector = torch.zeros(sum(sizes), dtype=reduce(torch.promote_types, dtypes), device=devices[0])
        start = 0
        for number, size in zip(used, sizes, strict=True):
            if (gradient := gradients[number]) is not None:
                vector[start : start + size] = gradient.flatten()
            start += size
        if not flow.is_counted():
            vector.zero_()  # which keeps the graph of a derivative, whose collectives this worker has to join
        total = _VectorSum.apply(vector, flow, *choose_backward_sum(flow.add_up, flow.add_up_gradients))  # type: ignore[no-untyped-call]
        for (number, (shape, dtype, device)), part in zip(used.items(), total.split(sizes), strict=True):
            results[number] = (part if dtype.is_complex else part.real).view(shape).to(device, dtype)
        return None, *results


class _VectorSum(torch.autograd.Function):
    """The sum of a vector over the workers by `add_up`. Its gradient is a sum by the `adjoint`."""

    @staticmethod
    def forward(context: Any, vector: Tensor, flow: Backflow, add_up: AddUp, adjoint: AddUp) -> Tensor:
        context.arguments = (flow, adjoint, add_up)
        return add_up(vector.clone() if vector.requires_grad else vector)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        context.arguments[0].find_used([True])
        return _VectorSum.apply(gradients[0].clone(), *context.arguments), None, None, None  # type: ignore[no-untyped-call]


def _check_derivative(thread: int, is_training: bool) -> None:
    """Refuse a derivative that the sum over the workers would make wrong.

    That sum is right if each worker differentiates a term of its own rows by its own inputs, as for a gradient penalty
    on a model that gathers within. A value of gathered rows alone would count once for each worker, and a derivative
    by weights would lack the other workers' rows.
    """
    name, arguments = _find_autograd_call(thread)
    if name == "grad":
        inputs = _list_tensors(arguments["inputs"])
        reached = set(_walk_to_gathers(arguments["outputs"]))
        is_by_own_rows = all(get_gradient_edge(tensor).node in reached for tensor in inputs)
        if is_by_own_rows and not any(isinstance(tensor, nn.Parameter) for tensor in inputs):
            return
        raise OptionsError(
            "torch.autograd.grad() leads through a gather, so this derivative would not be that of one process: take "
            "it before the gather, from this worker's own rows. Then gather a derivative by the inputs; of one by "
            "weights, take nnlo.gather(derivative.expand(len(x), *derivative.shape)).mean(0) for a mean over the part x"
        )
    if name == "backward" and not is_training:
        leaves = (node.variable for node in _walk_to_gathers(arguments["tensors"]) if hasattr(node, "variable"))
        if all(isinstance(leaf, nn.Parameter) for leaf in leaves):
            raise OptionsError(
                "loss.backward() leads through a gather: to train, write run.backward(loss); take any other derivative "
                "before the gather, from this worker's own rows"
            )


def _find_autograd_call(thread: int) -> tuple[str, dict[str, Any]]:
    """The name and the arguments of a thread's outermost call of autograd, of which torch tells a node nothing."""
    found: tuple[str, dict[str, Any]] = ("", {})
    frame = sys._current_frames().get(thread)
    while frame is not None:
        if frame.f_code in (torch.autograd.grad.__code__, torch.autograd.backward.__code__):
            found = frame.f_code.co_name, frame.f_locals
        frame = frame.f_back
    return found


def _list_tensors(argument: Any) -> list[Tensor]:
    return [argument] if isinstance(argument, Tensor) else [item for item in argument if isinstance(item, Tensor)]


def _walk_to_gathers(outputs: Any) -> Iterator[Any]:
    return _walk([tensor.grad_fn for tensor in _list_tensors(outputs)], lambda node: hasattr(node, "backflow"))


def _walk(roots: list[Any], is_left_out: Callable[[Any], bool]) -> Iterator[Any]:
    """The nodes of a graph that the roots reach without a node that `is_left_out`."""
    seen = set()
    while roots:
        node = roots.pop()
        if node is not None and node not in seen and not is_left_out(node):
            seen.add(node)
            roots += [earlier for earlier, _ in node.next_functions]
            yield node


def stop_nan(loss: Tensor) -> None:
    """Make zeros of NaN in the backward pass of a mean over nothing, which has to run for the other workers' sake."""
    for node in _walk([loss.grad_fn], lambda node: hasattr(node, "variable")):
        node.register_hook(lambda parts, _: tuple(None if part is None else part.nan_to_num() for part in parts))
