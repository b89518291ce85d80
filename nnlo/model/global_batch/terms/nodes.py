"""What torch's autograd nodes compute, by their names."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.model.global_batch.backflow import is_gather, walk_graph
from nnlo.torch_compat import is_checkpointed, list_arguments, read_output_shape, saved_argument, saved_integer

aten = torch.ops.aten


def _name(*operations: str, overloads: int = 1) -> frozenset[str]:
    return frozenset(f"{operation}Backward{number}" for operation in operations for number in range(overloads))


ADDITIONS = _name("Add", "Sub", "Rsub", overloads=2)
STACKS = _name("Stack", "Cat")
PRODUCTS = _name("Mul", overloads=2)
QUOTIENTS = _name("Div", overloads=2)
#: These keep the numbers that they are given, or put a constant in the place of some.
COPIES = _name("ToCopy", "Clone", "View", "UnsafeView", "ReshapeAlias", "Alias", "Unsqueeze", "Expand", "T", "Permute")
COPIES |= _name("Squeeze", "Transpose", overloads=6) | _name("Neg", "NanToNum", "Where", "MaskedFill")
LINEAR = ADDITIONS | STACKS | COPIES
SELECTIONS = _name("Index", "MaskedSelect", "IndexSelect")
_PICKS = _name("Select", "Unbind")
SLICES = _PICKS | _name("Slice")
_ROW_TAKERS = SLICES | SELECTIONS | _name("Split", "SplitWithSizes")
MEANS = _name("Mean", overloads=2)
SUMS = _name("Sum", overloads=2) | _name("Nansum")
CROSS_ENTROPIES = _name("NllLoss", "NllLoss2D")
#: The losses that have a `reduction`. Their mean is over their input's elements, or else over its rows.
ELEMENT_LOSSES = _name("MseLoss", "SmoothL1Loss", "HuberLoss", "SoftMarginLoss")
ELEMENT_LOSSES |= _name("BinaryCrossEntropy", "BinaryCrossEntropyWithLogits")
LOSSES = CROSS_ENTROPIES | ELEMENT_LOSSES | _name("MultiMarginLoss", "MultilabelMarginLoss")
NORMS = _name("LinalgVectorNorm", "Norm", "Dist", overloads=2)
POWER = "PowBackward0"
#: The reductions that are no sum.
STATISTICS = NORMS | _name("Std", "Var", "Max", "Min", "Amax", "Amin", "Median", "Logsumexp", "Prod", overloads=2)
#: The common operations that are not linear in any operand. A rare one passes, so that no right loss is refused.
NONLINEAR = STATISTICS | LOSSES | _name("Pow", "Clamp", "ClampMin", "ClampMax", "Xlogy", overloads=3)
NONLINEAR |= _name("Sqrt", "Rsqrt", "Reciprocal", "Abs", "Exp", "Expm1", "Log", "Log1P", "Log2", "Log10", "Logaddexp")
NONLINEAR |= _name("Relu", "Softplus", "Sigmoid", "LogSigmoid", "Tanh", "Softmax", "LogSoftmax", "Maximum", "Minimum")
NONLINEAR |= _name("Sin", "Cos", "Acos", "Atan", "Atan2", "Cosh", "Asinh", "Hypot", "Hardtanh", "Topk", "Sort")
NONLINEAR |= _name("LinalgSlogdet", "LinalgDet", "LinalgCholeskyEx", "LinalgInvEx", "LinalgEigh", "LinalgSvd")
MATRIX_PRODUCT = "MmBackward0"
DOT_PRODUCT = "DotBackward0"
#: These can average samples by themselves, as a product with a vector of 1/N does.
CONTRACTIONS = _name("Mm", "Mv", "Bmm", "Dot", "Trace")
_LOOKUPS = _name("Embedding", "EmbeddingBag", "Index", "IndexSelect", "Gather")
LAYERS = _name("Addmm", "Mm", "Bmm", "Linear", "Convolution", "Embedding", "MkldnnRnnLayer", "CudnnRnn")
#: The values of a loss's `reduction`.
MEAN_REDUCTION = 1
_MOST_DEPTH = 10


def is_custom(name: str) -> bool:
    """Whether a node hides its operations, as that of compiled code or of a user's autograd function does."""
    return name.endswith("Backward") or name.startswith("torch::autograd::CppNode")


def list_operands(node: Any) -> list[tuple[Any, int]]:
    """The node and the output's number of each operand that has a gradient."""
    return [edge for edge in node.next_functions if edge[0] is not None]


def list_reduced_axes(node: Any) -> tuple[tuple[int, ...], set[int]]:
    """The shape of what a reduction was given, and the axes that it has reduced."""
    shape = read_output_shape(*list_operands(node)[0])
    axes = saved_integer(node, "dim")
    axes = (axes,) if isinstance(axes, int) else axes or range(len(shape))
    return shape, {axis % max(1, len(shape)) for axis in axes}


def is_sum_of_powers(node: Any, name: str) -> bool:
    """Whether a node completes a sum that is written as a norm, as in `x.norm() ** 2`."""
    power = saved_argument(node, "exponent") if name == POWER else 1
    norm = node.next_functions[0][0] if name == POWER else node
    return norm.name() in NORMS and power in (saved_argument(norm, "ord"), saved_argument(norm, "p"))


def may_be_of_weights(node: Any) -> bool:
    """A quick guess whether a value is computed from parameters alone, as a learned weight of a task is."""
    for count, earlier in enumerate(walk_graph([node], lambda _: False)):
        name = earlier.name()
        if count > 40 or name in LAYERS or name in LOSSES or is_custom(name):
            return False
    return True


def list_last_nodes(node: Any) -> Iterator[Any]:
    """The few nodes that lie between the model's outputs and `node`."""
    return islice(walk_graph([node], lambda earlier: earlier.name() in LAYERS), _MOST_DEPTH)


def name_constant(node: Any) -> str:
    """The name under which a product or a quotient keeps its operand without a gradient."""
    if node.next_functions[0][0] is None:
        return "self"
    return "tensor" if node.name() == DOT_PRODUCT else "other"


def read_index_mask(node: Any) -> Tensor | None:
    """The mask in `x[mask]`, if the node is such a selection."""
    indices = saved_argument(node, "indices") if node.name() == "IndexBackward0" else None
    return next((index for index in indices or () if index is not None and index.dtype is torch.bool), None)


def has_masked_rows(node: Any) -> bool:
    """Whether a value is evidently computed from a selection, as `x[mask]` is."""
    last = list_last_nodes(node)
    return any(one.name() == "MaskedSelectBackward0" or read_index_mask(one) is not None for one in last)


def is_of_one_sample(node: Any, samples: int) -> bool:
    """Whether a value is evidently computed from one sample, as in a loop over the rows of the outputs."""
    return any(
        earlier.name() in _PICKS
        and saved_integer(earlier, "dim") == 0
        and read_output_shape(*list_operands(earlier)[0])[0] == samples
        for earlier in list_last_nodes(node)
    )


def is_of_all_samples(node: Any, samples: int) -> bool:
    """Whether a value is evidently computed from a row for each sample, as the loss of one of several heads is."""
    last = list(list_last_nodes(node))
    takes_rows = any(
        earlier.name() in _ROW_TAKERS
        and read_output_shape(earlier, 0)[:1] != read_output_shape(*list_operands(earlier)[0])[:1]
        for earlier in last
    )
    shapes = (read_output_shape(earlier, 0) for earlier in last)
    has_rows = any(len(shape) > 1 and shape[0] == samples for shape in shapes)  # a vector may be one sample's output
    return samples > 1 and has_rows and not (takes_rows or is_of_one_sample(node, samples))


def reads_own_rows(node: Any) -> bool:
    """False for a value of gathered rows alone, which is the same on all workers."""
    return any(hasattr(earlier, "variable") for earlier in walk_graph([node], is_gather))


def reads_samples(node: Any, samples: int) -> bool:
    """Whether a value depends on this worker's samples, other than through a gather. This may walk the whole graph.

    The samples have no gradient, so they show only as an operand that a node lacks, and that gives it their number.
    """

    def has_samples(earlier: Any) -> bool:
        if hasattr(earlier, "variable"):
            return not isinstance(earlier.variable, nn.Parameter)
        name = earlier.name()
        operands = list_operands(earlier)
        if len(operands) == len(earlier.next_functions):
            return name in _LOOKUPS
        if name in LAYERS or is_custom(name):
            return True
        shape = read_output_shape(earlier, 0)
        return shape[:1] == (samples,) and all(read_output_shape(*operand) != shape for operand in operands)

    return any(map(has_samples, walk_graph([node], is_gather)))


class _NotKept(Exception):
    """autograd has not kept an operand."""


#: The operators by which `recompute` follows a node, as far as they occur just before a loss's reduction.
_OPERATORS: dict[str, Callable[..., Any]] = {
    "MeanBackward0": aten.mean.default, "MeanBackward1": aten.mean.dim, "NansumBackward0": aten.nansum.default,
    "SumBackward0": aten.sum.default, "SumBackward1": aten.sum.dim_IntList,
    "AddBackward0": aten.add.Tensor, "SubBackward0": aten.sub.Tensor, "NegBackward0": aten.neg.default,
    "MulBackward0": aten.mul.Tensor, "MulBackward1": aten.mul.Scalar, POWER: aten.pow.Tensor_Scalar,
    "DivBackward0": aten.div.Tensor, "DivBackward1": aten.div.Scalar, "AbsBackward0": aten.abs.default,
    "LogBackward0": aten.log.default, "Log1PBackward0": aten.log1p.default, "SoftplusBackward0": aten.softplus.default,
    "LogSigmoidBackward0": aten.log_sigmoid.default, "ClampBackward1": aten.clamp.default,
    "ClampMinBackward0": aten.clamp_min.default, "IndexBackward0": aten.index.Tensor,
    "MaskedSelectBackward0": aten.masked_select.default, "SelectBackward0": aten.select.int,
    "MultiMarginLossBackward0": aten.multi_margin_loss.default, "MmBackward0": aten.mm.default,
    "GatherBackward0": aten.gather.default, "MaskedFillBackward0": aten.masked_fill.Scalar,
    "WhereBackward0": aten.where.self, "MseLossBackward0": aten.mse_loss.default,
    "SmoothL1LossBackward0": aten.smooth_l1_loss.default, "HuberLossBackward0": aten.huber_loss.default,
    "SoftMarginLossBackward0": aten.soft_margin_loss.default, "NllLossBackward0": aten.nll_loss.default,
    "NllLoss2DBackward0": aten.nll_loss2d.default, "BinaryCrossEntropyBackward0": aten.binary_cross_entropy.default,
    "BinaryCrossEntropyWithLogitsBackward0": aten.binary_cross_entropy_with_logits.default,
}  # fmt: skip
_RESHAPES = _name("ToCopy", "Clone", "View", "UnsafeView", "Unsqueeze", "Squeeze", overloads=6)
#: What these have put in the place of masked values is not kept. In a loss, it is 0.
_FILLINGS = _name("Where", "MaskedFill")


@torch.no_grad()
def recompute(node: Any) -> Tensor | None:
    """The result of a node, before the backward pass; None if autograd has not kept enough to compute it again."""
    try:
        return _recompute(node, 0)
    except _NotKept:
        return None


def _recompute(node: Any, depth: int) -> Tensor:
    if node is None or depth > _MOST_DEPTH:
        raise _NotKept
    kept: Tensor | None = node.variable if hasattr(node, "variable") else saved_argument(node, "result")
    if kept is not None:
        return kept.detach()
    name = node.name()
    if name in _RESHAPES:
        return _recompute(node.next_functions[0][0], depth + 1).reshape(read_output_shape(node, 0))
    if name == "StackBackward0":
        return torch.stack([_recompute(one, depth + 1) for one, _ in node.next_functions], saved_integer(node, "dim"))
    if name not in _OPERATORS:
        raise _NotKept
    operator: Any = _OPERATORS[name]
    operands = (earlier for earlier, _ in node.next_functions)
    fills = name in _FILLINGS
    arguments = {}
    for key, is_integer in list_arguments(operator):
        if is_checkpointed(node, key):
            raise _NotKept
        value = (saved_integer if is_integer else saved_argument)(node, key)
        if key in ("self", "other", "mat2"):  # which can have a gradient, and come in the order of the operands
            operand = next(operands, None)
            if value is None:
                value = torch.zeros((), device="cpu") if fills and operand is None else _recompute(operand, depth + 1)
        arguments[key] = 0 if fills and key == "value" else value
    result: Tensor = operator(**arguments)
    return result
