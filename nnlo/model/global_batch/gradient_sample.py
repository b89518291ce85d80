"""Compares the gradient of a batch with the mean over its parts, by a few elements of each parameter."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

_MOST_ELEMENTS = 1024
#: A parameter's gradient may have this many times the relative error of the loss, and all together the inverse.
_MARGIN = 10


def sample_gradient(loss: Tensor, module: nn.Module) -> list[Tensor]:
    """Return evenly spread elements of each trainable parameter's gradient, on the host; `.grad` is not changed."""
    parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
    # Given tensors instead of edges, torch would leave the caller's `TorchFunctionMode`, which recomputed layers need.
    edges = list(map(get_gradient_edge, parameters))
    gradients = torch.autograd.grad([get_gradient_edge(loss)], edges, [torch.ones_like(loss)], allow_unused=True)
    dense = (
        (torch.zeros_like(parameter) if gradient is None else gradient).to_dense().flatten()
        for parameter, gradient in zip(parameters, gradients, strict=True)
    )
    return [values[:: 1 + len(values) // _MOST_ELEMENTS].to("cpu", copy=True) for values in dense]


def is_mean_gradient(
    whole: Sequence[Tensor], parts: Sequence[Sequence[Tensor]], weights: Sequence[float], tolerance: float
) -> bool:
    """Return False if the gradient `whole` differs from the weighted mean of `parts` by more than rounding explains.

    Each parameter is judged by itself, since a small term of the loss may be all that trains it, as for a router.

    Args:
        whole: The result of `sample_gradient` for a batch.
        parts: The same for each part of the batch.
        weights: The weight of each part. One without weight is left out, as in training.
        tolerance: The relative error that rounding may cause in the loss.
    """
    counted = [(part, weight / sum(weights)) for part, weight in zip(parts, weights, strict=True) if weight]
    if not counted:
        return True
    errors = []
    sizes = []
    for index, expected in enumerate(whole):
        terms = [_widen(part[index]) * share for part, share in counted]
        errors.append((sum(terms) - _widen(expected)).norm())
        sizes.append(sum(term.norm() for term in terms))  # rounding errors do not cancel where the terms do
    size = torch.stack(sizes)
    # A gradient that is 0 in theory, as that of an attention key's bias, consists of the others' rounding errors.
    bound = tolerance * (size * _MARGIN + size.norm() / _MARGIN)
    return not (torch.stack(errors) > bound).any()


def _widen(values: Tensor) -> Tensor:
    return values.to(torch.promote_types(values.dtype, torch.float64))  # complex numbers stay complex
