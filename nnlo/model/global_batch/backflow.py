"""The backward pass of `nnlo.gather`: it sums the gradients of the gathered tensors over all workers."""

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
    """The collectives that the backward pass of an all-gather needs. Call `find_used` before each sum.

    Attributes:
        find_used: Given which tensors have a gradient on this worker, tells which have one on any worker.
        add_up: Sums a vector over the workers for a derivative with `create_graph`, which counts as forward pass.
        add_up_gradients: Sums a vector that is linear in each worker's gradient, in an ordinary backward pass.
        is_counted: Tells whether this worker's gradient enters the sum.
        is_training: Tells whether the running backward pass is the training loss's, as in `run.backward`.
    """

    find_used: Callable[[list[bool]], list[bool]]
    add_up: AddUp
    add_up_gradients: AddUp
    is_counted: Callable[[], bool] = lambda: True
    is_training: Callable[[], bool] = lambda: True


def with_summed_gradients(tensors: Sequence[Tensor], flow: Backflow) -> list[Tensor]:
    """Return the all-gathered `tensors` unchanged, but such that backward sums their gradients over the workers."""
    tracked = [tensor for tensor in tensors if tensor.requires_grad]
    if not (tracked and torch.is_grad_enabled()):
        return list(tensors)
    summed = iter(_SummedGradients.apply(flow, *tracked))  # type: ignore[no-untyped-call]
    return [next(summed) if tensor.requires_grad else tensor for tensor in tensors]


def choose_backward_sum(add_up: T, add_up_gradients: T) -> tuple[T, T]:
    """Return the all-reduce to use in the running backward pass, and then the one for its double backward.

    With `create_graph`, as for forces or a gradient penalty, the pass belongs to the step's forward computation, and
    uses `add_up`. An ordinary backward pass uses `add_up_gradients`.
    """
    return (add_up, add_up_gradients) if torch.is_grad_enabled() else (add_up_gradients, add_up)


class _SummedGradients(torch.autograd.Function):
    """The identity, whose backward sums all gradients over the workers in one vector; unused tensors get None."""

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
    """A differentiable all-reduce: forward sums a vector over the workers by `add_up`, and backward by `adjoint`."""

    @staticmethod
    def forward(context: Any, vector: Tensor, flow: Backflow, add_up: AddUp, adjoint: AddUp) -> Tensor:
        context.arguments = (flow, adjoint, add_up)
        return add_up(vector.clone() if vector.requires_grad else vector)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        context.arguments[0].find_used([True])
        return _VectorSum.apply(gradients[0].clone(), *context.arguments), None, None, None  # type: ignore[no-untyped-call]


def _check_derivative(thread: int, is_training: bool) -> None:
    """Raise OptionsError if the running autograd call would give a wrong derivative through `nnlo.gather`.

    The gather's backward sums over the workers. That is right if each worker differentiates a term of its own rows by
    its own inputs, as for a gradient penalty on a model that gathers within. A value of gathered rows alone would count
    once for each worker, and a derivative by weights would lack the other workers' rows.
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
    """Return the name and arguments of the outermost `torch.autograd.grad` or `backward` call on `thread`.

    They are read from the stack, since torch does not tell an autograd node. The name is "" without such a call.
    """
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
    """Yield the autograd nodes reachable from `roots`, without entering a node for which `is_left_out` is true."""
    seen = set()
    while roots:
        node = roots.pop()
        if node is not None and node not in seen and not is_left_out(node):
            seen.add(node)
            roots += [earlier for earlier, _ in node.next_functions]
            yield node


def stop_nan(loss: Tensor) -> None:
    """Hook the graph of `loss` so that its backward pass turns NaN gradients into zeros. Call it before backward.

    A mean over no samples is NaN, but the worker must still run backward to join the other workers' collectives.
    """
    for node in _walk([loss.grad_fn], lambda node: hasattr(node, "variable")):
        node.register_hook(lambda parts, _: tuple(None if part is None else part.nan_to_num() for part in parts))
