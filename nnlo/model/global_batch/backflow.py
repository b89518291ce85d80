"""The backward pass of `nnlo.gather`: each worker gets the sum of all workers' gradients of its own rows."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import reduce
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from nnlo.errors import OptionsError
from nnlo.tensors.gather.rows import TensorParts
from nnlo.torch_compat import hook_gradient, is_in_backward_pass, is_input_of_grad, will_get_gradient

T = TypeVar("T")
_OF_GATHERED_ROWS = (
    "a derivative of gathered rows alone leads through a gather, so it counts once for each worker, and is larger than "
    "in one process: take it before the gather, from this worker's own rows, and gather the result"
)


class Backflow(NamedTuple):
    """What the backward pass of a gather needs from `fit` or a custom loop.

    Attributes:
        exchange: An all-to-all. It takes a matrix with a row for each worker, a flag for each gathered tensor, and
            whether the pass is a derivative that the step takes, which counts as forward pass. It returns a matrix with
            the row from each worker, and which flags any worker has set.
        is_training: Tells whether a `backward()` that runs now is the training loss's, as in `run.backward`.
        is_counted: Tells whether this worker's gradient enters the sum.
    """

    exchange: Callable[[Tensor, list[bool], bool], tuple[Tensor, list[bool]]]
    is_training: Callable[[], bool]
    is_counted: Callable[[], bool] = lambda: True


def join_with_gradients(parts: Sequence[TensorParts], own: Sequence[Tensor], flow: Backflow) -> list[Tensor]:
    """Concatenate the `parts` of each tensor. All workers' gradients flow back to `own`, this worker's tensors."""
    joined = []
    tracked = {}
    for number, (part, tensor) in enumerate(zip(parts, own, strict=True)):
        rows = part.select(tensor)
        # All workers have to send the gradients of the same tensors, also if an empty part is a constant.
        if (rows.requires_grad or part.is_tracked) and torch.is_grad_enabled():
            tracked[number] = rows
            rows = rows.detach()
        joined.append(part.join(rows))
    if tracked:
        values = [joined[number] for number in tracked]
        lengths = [parts[number].lengths for number in tracked]
        results = _Gathered.apply(flow, values, lengths, *tracked.values())  # type: ignore[no-untyped-call]
        for number, result in zip(tracked, results, strict=True):
            joined[number] = result
    return joined


def choose_backward_sum(add_up: T, add_up_gradients: T) -> tuple[T, T]:
    """Return the all-reduce to use in the running backward pass, and the all-reduce for its double backward.

    With `create_graph`, as for forces or a gradient penalty, the pass belongs to the step's forward computation, and
    uses `add_up`. An ordinary backward pass uses `add_up_gradients`.
    """
    return (add_up, add_up_gradients) if torch.is_grad_enabled() else (add_up_gradients, add_up)


class _Gathered(torch.autograd.Function):
    """Makes the `joined` tensors depend on this worker's `own` rows. One collective has the gradients of all of them.

    `lengths` has the rows of each worker, for each tensor. A tensor that no worker uses gets no gradient.
    """

    @staticmethod
    def forward(
        context: Any, flow: Backflow, joined: list[Tensor], lengths: list[list[int]], *own: Tensor
    ) -> tuple[Tensor, ...]:
        context.set_materialize_grads(False)
        context.backflow = flow
        context.joins_rows = True
        context.is_recomputed = is_in_backward_pass()
        context.lengths = lengths
        context.forms = [(tensor.shape, tensor.dtype, tensor.device) for tensor in joined]
        context.own_shapes = [tensor.shape for tensor in own]
        return tuple(joined)

    @staticmethod
    def backward(context: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        flow: Backflow = context.backflow
        is_derivative = _is_by_inputs(context)
        blocks = []
        for gradient, lengths, (shape, dtype, device) in zip(gradients, context.lengths, context.forms, strict=True):
            whole = torch.zeros(shape, dtype=dtype, device=device) if gradient is None else gradient.to_dense()
            if min(lengths) < max(lengths):
                whole = pad_sequence(list(torch.split(whole, lengths)), batch_first=True)
            blocks.append(whole.reshape(len(lengths), whole.numel() // len(lengths)))  # a row for each worker
        rows = blocks[0] if len(blocks) == 1 else torch.cat([block.to(blocks[0].device) for block in blocks], 1)
        if not flow.is_counted():  # unlike `zero_`, this keeps the graphs of all derivatives, and so their collectives
            rows = rows.masked_fill(rows.new_ones((), dtype=torch.bool), 0)
        are_used = [gradient is not None for gradient in gradients]
        received, are_used = _exchange(rows, are_used, flow, is_derivative or torch.is_grad_enabled())
        total = received.sum(0)
        results: list[Tensor | None] = []
        start = 0
        for block, is_used, shape, form in zip(blocks, are_used, context.own_shapes, context.forms, strict=True):
            _, dtype, device = form
            own = total[start : start + shape.numel()].view(shape)
            results.append((own if dtype.is_complex else own.real).to(device, dtype) if is_used else None)
            start += block.shape[1]
        if is_derivative:
            _follow(context, results)
        return None, None, None, *results


def _exchange(rows: Tensor, flags: list[bool], flow: Backflow, is_derivative: bool) -> tuple[Tensor, list[bool]]:
    """Run `flow.exchange` such that a derivative of its result can be taken, as for a gradient penalty."""
    if not (rows.requires_grad and torch.is_grad_enabled()):
        return flow.exchange(rows, flags, is_derivative)
    received, flags = flow.exchange(rows.detach(), flags, is_derivative)
    return _Exchanged.apply(rows, [received], flow), flags  # type: ignore[no-untyped-call]


class _Exchanged(torch.autograd.Function):
    """Makes the `received` matrix depend on the `rows` that were sent. An all-to-all is its own adjoint."""

    @staticmethod
    def forward(context: Any, rows: Tensor, received: list[Tensor], flow: Backflow) -> Tensor:
        context.flow = flow
        return received[0]

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        flow: Backflow = context.flow
        trains = _is_backward(context) and (flow.is_training() or all(_mark_weights(context)))
        received, _ = _exchange(gradients[0], [], flow, torch.is_grad_enabled() or not trains)
        return received, None, None


def _find_leaves(node: Any) -> Iterator[Any]:
    """Yield the nodes of the leaves to which the running autograd call takes a gradient from `node`."""
    operands = [earlier for earlier, _ in node.next_functions]  # torch does not count the root of a call as reached
    reached = walk_graph(operands, lambda earlier: not will_get_gradient(earlier))
    return (earlier for earlier in reached if hasattr(earlier, "variable"))


def _is_backward(node: Any) -> bool:
    """Whether the autograd call that has reached `node` is a `backward()`, and not a `grad()`. One leaf tells it."""
    leaf = next(_find_leaves(node), None)
    return leaf is not None and not is_input_of_grad(leaf)


def _mark_weights(node: Any) -> list[bool]:
    """Return for each leaf that the running autograd call reaches from `node` whether it is a weight."""
    return [isinstance(leaf.variable, nn.Parameter) for leaf in _find_leaves(node)]


def _is_by_inputs(gather: Any) -> bool:
    """Return whether the autograd call that has reached `gather` takes a derivative by inputs, instead of by weights.

    The gather's backward sums over the workers. That is exact if each worker differentiates a term of its own rows by
    its own inputs, as for a gradient penalty on a model that gathers within. A value of gathered rows alone counts once
    for each worker, which `_follow` finds.

    By weights, a worker gets only its share of the derivative, as in training. That is right if the program averages
    the shares, trains on them or drops them.
    """
    flow: Backflow = gather.backflow
    is_backward = _is_backward(gather)
    if flow.is_training() and (is_backward or gather.is_recomputed):
        return False
    are_weights = _mark_weights(gather)
    return not (all(are_weights) if is_backward else any(are_weights))  # a backward() for an input reaches weights too


def _follow(node: Any, gradients: Sequence[Tensor | None]) -> None:
    """Follow the `gradients` that `node` passes on, which have come through gathers alone, until another joins them."""
    for (earlier, number), gradient in zip(node.next_functions, gradients, strict=True):
        if gradient is None or earlier is None or hasattr(earlier, "backflow") or not will_get_gradient(earlier):
            continue
        if not isinstance(getattr(earlier, "variable", None), nn.Parameter):
            arrivals = earlier.metadata.get(_Arrivals) or _Arrivals(earlier, number)
            arrivals.sent.setdefault(number, []).append(gradient)


class _Arrivals:
    """Waits for the gradient of `node`, and refuses an input of the call that gets one only through gathers.

    torch does not tell a node what is differentiated. But the value depends on the worker's own rows by another way
    exactly if some node gets more than the gathers have sent it.

    Only a leaf among the inputs of `torch.autograd.grad` is refused. Any other call may be a `backward()`, of which a
    program may need only the sign or the gradient of another tensor.

    Attributes:
        sent: For each output of the node, by its number, the gradients that have come through gathers alone.
    """

    def __init__(self, node: Any, number: int) -> None:
        self.sent: dict[int, list[Tensor]] = {}
        self._node = node
        self._is_input = not any(earlier and will_get_gradient(earlier) for earlier, _ in node.next_functions)
        node.metadata[_Arrivals] = self
        if self._is_input:
            self._hook = hook_gradient(node, number, lambda gradient: self._see((), {number: gradient}))
        else:
            self._hook = node.register_hook(lambda results, gradients: self._see(results, dict(enumerate(gradients))))

    def _see(self, results: Sequence[Tensor | None], gradients: dict[int, Tensor | None]) -> None:
        self._hook.remove()
        del self._node.metadata[_Arrivals]
        if all(total is None or _is_sum(total, self.sent.get(number, [])) for number, total in gradients.items()):
            if not self._is_input:
                _follow(self._node, results)
            elif is_input_of_grad(self._node):
                raise OptionsError(_OF_GATHERED_ROWS)


def _is_sum(total: Tensor, parts: list[Tensor]) -> bool:
    """Whether autograd has added nothing else to `parts`. It passes a single part on as it is; zeros tell nothing."""
    if len(parts) < 2:
        return any(total is part for part in parts)
    return bool(total.any()) and torch.equal(total, reduce(torch.add, parts))


def walk_graph(roots: list[Any], is_left_out: Callable[[Any], bool]) -> Iterator[Any]:
    """Yield the autograd nodes reachable from `roots`, without entering a node for which `is_left_out` is true."""
    seen = set()
    while roots:
        node = roots.pop()
        if node is not None and node not in seen and not is_left_out(node):
            seen.add(node)
            roots += [earlier for earlier, _ in node.next_functions]
            yield node


def is_gather(node: Any) -> bool:
    """Whether an autograd node belongs to a gather, or to a trial's stand-in for a gather."""
    return hasattr(node, "joins_rows")


def stop_nan(loss: Tensor) -> None:
    """Hook the graph of `loss` so that its backward pass turns NaN gradients into zeros. Call it before backward.

    A mean over no samples is NaN, but the worker must still run backward to join the other workers' collectives.
    """
    for node in walk_graph([loss.grad_fn], lambda node: hasattr(node, "variable")):
        node.register_hook(lambda parts, _: tuple(None if part is None else part.nan_to_num() for part in parts))
