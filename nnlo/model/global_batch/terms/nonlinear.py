"""Finds a nonlinear operation on a reduction over samples, such as the root in RMSE or the quotient in Dice.

The parts of a batch cannot give the gradient of such a loss, unless its factor is 0. But a harmless term that depends
only on the parameters may have the same graph. Only the harmless term has the same value in all parts. So each part
tells the others a *witness*: a number that depends on what the operation was given.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from nnlo.model.global_batch.terms import nodes
from nnlo.model.global_batch.terms.form import Form
from nnlo.model.global_batch.terms.nodes import list_operands, reads_samples
from nnlo.torch_compat import is_checkpointed, read_output_shape, saved_argument

#: The search covers what lies between a loss and the model's outputs, not the model.
_MOST_NODES = 200
_MOST_ELEMENTS = 1 << 20
_KEPT = ("self", "result")


def read_witness(form: Form) -> float:
    """Return the witness of the loss's nonlinear operations, for which this waits for the device; NaN without any."""
    ends = (end for term in form.pieces if not term.is_off for end in term.ends)
    values: list[Any] = []
    for operation, reduction in (pair for end in ends for pair in _find_operations(end, form.samples)):
        values += [nodes.recompute(reduction), *(saved_argument(operation, name) for name in _KEPT)]
        if any(is_checkpointed(operation, name) for name in _KEPT):
            values.append(form.value)
    values = [value for value in values if isinstance(value, Tensor)]
    norms = [float(torch.linalg.vector_norm(value.detach().cpu().to(torch.complex128))) for value in values]
    return sum(filter(math.isfinite, norms)) if norms else math.nan


def _find_operations(start: Any, samples: int) -> Iterator[tuple[Any, Any]]:
    """Yield each reduction over samples that a nonlinear operation follows, after the last such operation."""
    pending: list[tuple[Any, int, Any]] = [(start, 0, None)]
    seen: set[Any] = set()
    while pending and len(seen) < _MOST_NODES:
        node, output, operation = pending.pop()
        if node in seen or hasattr(node, "variable") or nodes.is_custom(name := node.name()):
            continue
        seen.add(node)
        shape = read_output_shape(node, output)
        if samples in shape or math.prod(shape) > _MOST_ELEMENTS or nodes.is_sum_of_powers(node, name):
            continue
        if _reduces_samples(node, name, shape, samples):
            is_nonlinear = name in nodes.STATISTICS
            if (operation or is_nonlinear) and reads_samples(node, samples):
                if not nodes.is_of_one_sample(node, samples):
                    yield operation or node, node
                continue
        if name not in nodes.LAYERS:
            operation = operation or (None if _is_linear(node, name, samples) else node)
            pending += [(*operand, operation) for operand in list_operands(node)]


def _reduces_samples(node: Any, name: str, result: tuple[int, ...], samples: int) -> bool:
    if name == nodes.MATRIX_PRODUCT:  # as for a covariance
        operands = list_operands(node)
        inner = read_output_shape(*operands[0])[1]
        return len(operands) == 2 and inner == samples and not any(nodes.may_be_of_weights(one) for one, _ in operands)
    if not any(name in kind for kind in (nodes.MEANS, nodes.SUMS, nodes.STATISTICS, nodes.LOSSES)):
        return False
    shape, axes = nodes.list_reduced_axes(node)
    return bool(shape) and (not result or (name not in nodes.LOSSES and 0 in axes and shape[0] == samples))


def _is_linear(node: Any, name: str, samples: int) -> bool:
    """Whether a node is linear in those of its operands that depend on the samples."""
    if name in nodes.PRODUCTS or name in nodes.QUOTIENTS or name in nodes.CONTRACTIONS:
        first, *others = (bool(operand) and reads_samples(operand, samples) for operand, _ in node.next_functions)
        return not (any(others) and (first or name in nodes.QUOTIENTS))
    return name not in nodes.NONLINEAR or (name == nodes.POWER and saved_argument(node, "exponent") == 1)
