"""The maths of BatchNorm over the global batch: statistics that the workers pool, and their gradients.

The workers add up a few numbers for each channel on the host, in float64. Each sum makes the host wait for a GPU once.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from nnlo.model.step_group import StepGroup

#: Rounding may cost a variance this share of its value, or else the precision of the samples if that is coarser.
_TOLERANCE = 1e-12
_FLOAT64_EPS = torch.finfo(torch.float64).eps


class LayerSums:
    """The sums over the workers for one call of a layer, forwards and backwards. A padding batch adds zeros.

    Args:
        group: The workers.
        number: The layer's number in its model, from 1.
        eps: What the layer adds to its variance.
    """

    def __init__(self, group: StepGroup, number: int, eps: float) -> None:
        self._group = group
        self._number = number
        self.eps = eps
        self.is_counted = group.is_counted  # by the backward pass, a loop may have fetched another batch

    def add_up(self, values: Tensor) -> Tensor:
        """The sum of the workers' values, in float64 on the host."""
        return self._group.add_up(self._number, self._to_vector(values)).view(values.shape)

    def add_up_gradients(self, values: Tensor) -> Tensor:
        """As `add_up`, for values that are linear in each worker's gradient."""
        return self._group.add_up_gradients(self._number, self._to_vector(values)).view(values.shape)

    def _to_vector(self, values: Tensor) -> Tensor:
        vector = values.cpu().double().flatten()
        return vector if self.is_counted else torch.zeros_like(vector)


@dataclass(frozen=True)
class _Moments:
    """The number of values in each channel, or in all alike; their mean; and their biased variance."""

    count: Tensor
    mean: Tensor
    variance: Tensor


def batch_norm(
    sums: LayerSums,
    x: Tensor,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    weight: Tensor | None,
    bias: Tensor | None,
    momentum: float,
) -> Tensor:
    """This worker's rows of what `F.batch_norm` makes of all workers' rows in training."""
    own = _measure(x.detach())
    pooled = _pool(sums, own)
    total = pooled.count.item()
    variance = pooled.variance
    unbiased = variance * (total / max(1, total - 1))
    statistics = _upload(torch.stack([pooled.mean, variance, (variance + sums.eps).rsqrt(), unbiased]), own.mean)
    for running, value in ((running_mean, statistics[0]), (running_var, statistics[3])):
        if running is not None and total:
            # Like torch's kernel, this must not count as a write: an earlier call in eval mode may have saved them.
            running.data.copy_(running.to(value.dtype).lerp(value, momentum))
    weight = torch.ones_like(own.mean) if weight is None else weight.to(own.mean.dtype)
    bias = torch.zeros_like(own.mean) if bias is None else bias.to(own.mean.dtype)
    y: Tensor = _Normalize.apply(x, weight, bias, statistics, total, sums)  # type: ignore[no-untyped-call]
    return y


def pool_moments(sums: LayerSums, count: Tensor, mean: Tensor, variance: Tensor) -> tuple[Tensor, Tensor]:
    """The mean and the biased variance of all workers' values, as differentiable functions of this worker's.

    `count` is the number of this worker's values: one element, or one for each channel.
    """
    pooled: tuple[Tensor, Tensor] = _PoolMoments.apply(count, mean, variance, sums)  # type: ignore[no-untyped-call]
    return pooled


def _measure(x: Tensor) -> _Moments:
    """The moments of a worker's part, in at least float32."""
    count = torch.tensor([x.numel() // x.shape[1]])
    mean, variance = x.new_zeros(2, x.shape[1], dtype=torch.promote_types(x.dtype, torch.float32))
    if x.numel():  # the kernel answers in the type of the running statistics that it is given
        mean, variance = torch.batch_norm_update_stats(x, mean, variance, 0.0)
    return _Moments(count, mean, variance)


def _pool(sums: LayerSums, own: _Moments) -> _Moments:
    """The moments of all workers' values, in float64 on the host."""
    own_count = own.count.cpu().double()
    own_mean, own_variance = torch.stack([own.mean, own.variance]).cpu().double()
    terms = [own_count, own_count * own_mean, own_count * (own_variance + own_mean.square())]
    count, first, second = torch.split(sums.add_up(torch.cat(terms)), [len(term) for term in terms])
    divisor = count.clamp_min(1)
    mean = first / divisor
    square = second / divisor
    variance = (square - mean.square()).clamp_min(0)
    tolerance = max(_TOLERANCE, torch.finfo(own.mean.dtype).eps)
    # Far from 0, that difference cancels. All workers see so in the same sums, and add up deviations instead.
    if (square * _FLOAT64_EPS > (variance + sums.eps) * tolerance).any():
        variance = sums.add_up(own_count * (own_variance + (own_mean - mean).square())) / divisor
    return _Moments(count, mean, variance)


def _upload(values: Tensor, like: Tensor) -> Tensor:
    """Values of the host in the type and on the device of `like`. Memory that is not pinned is read at once."""
    return values.to(like.dtype).to(like.device, non_blocking=True)


def _along_channels(values: Tensor, x: Tensor) -> Tensor:
    return values.view(-1, *[1] * (x.dim() - 2))


def _apply_statistics(x: Tensor, weight: Tensor, bias: Tensor, statistics: Tensor, eps: float) -> Tensor:
    mean, variance, *_ = statistics
    return torch.batch_norm(x, weight, bias, mean, variance, False, 0.0, eps, torch.backends.cudnn.enabled)


class _Normalize(torch.autograd.Function):
    """BatchNorm with the statistics of all workers, by torch's kernels. It keeps only its input, as those do.

    With x̂ the normalised input and g the output's gradient, the input's gradient is
    weight / std * (g - mean(g) - x̂ mean(g x̂)), where the means are over all workers (Ioffe and Szegedy 2015,
    arXiv:1502.03167, section 3).
    """

    @staticmethod
    def forward(
        context: Any, x: Tensor, weight: Tensor, bias: Tensor, statistics: Tensor, count: float, sums: LayerSums
    ) -> Tensor:
        context.save_for_backward(x, weight, statistics)
        context.count = count
        context.sums = sums
        return _apply_statistics(x, weight, bias, statistics, sums.eps)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        [gradient] = gradients
        x, weight, statistics = context.saved_tensors
        sums: LayerSums = context.sums
        if torch.is_grad_enabled():
            return *_differentiate_with_graph(sums, x, weight, gradient), None, None, None
        mean, _, inverse_std, _ = statistics
        if x.numel():
            _, of_weight, of_bias = torch.ops.aten.native_batch_norm_backward(
                gradient, x, weight, None, None, mean, inverse_std, True, sums.eps, [False, True, True]
            )
        else:
            of_weight, of_bias = torch.zeros_like(weight), torch.zeros_like(weight)
        if not context.needs_input_grad[0]:
            return None, of_weight, of_bias, None, None, None
        totals = sums.add_up_gradients(torch.stack([of_weight, of_bias]))
        scale = weight * inverse_std
        slope, offset = scale * _upload(totals * (-sums.is_counted / max(1, context.count)), scale)
        of_x = _apply_statistics(x, slope, offset, statistics, sums.eps)
        return of_x.addcmul_(gradient, _along_channels(scale, x)), of_weight, of_bias, None, None, None


def _differentiate_with_graph(
    sums: LayerSums, x: Tensor, weight: Tensor, gradient: Tensor
) -> tuple[Tensor | None, Tensor, Tensor]:
    """The gradients of `_Normalize` by operations that can be differentiated again, as for a gradient penalty."""
    axes = [0, *range(2, x.dim())]
    count = x.numel() // x.shape[1]
    x = x.view_as(x)  # or the user's hooks on it would run twice
    wide = x.to(weight.dtype)
    gradient = gradient.to(weight.dtype)
    own_mean = wide.sum(axes) / max(1, count)
    own_variance = (wide - _along_channels(own_mean, x)).square().sum(axes) / max(1, count)
    mean, variance = pool_moments(sums, torch.tensor([count]), own_mean, own_variance)
    normalized = (wide - _along_channels(mean, x)) * _along_channels((variance + sums.eps).rsqrt(), x)
    of_x = None
    if x.requires_grad:
        [of_x] = torch.autograd.grad(normalized, x, gradient * _along_channels(weight, x), create_graph=True)
    return of_x, (gradient * normalized).sum(axes), gradient.sum(axes)


class _PoolMoments(torch.autograd.Function):
    """See `pool_moments`."""

    @staticmethod
    def forward(context: Any, count: Tensor, mean: Tensor, variance: Tensor, sums: LayerSums) -> tuple[Tensor, Tensor]:
        count = count.cpu()
        pooled = _pool(sums, _Moments(count, mean, variance))
        share = (count * sums.is_counted / pooled.count.clamp_min(1)).expand_as(pooled.mean)
        rows = _upload(torch.stack([pooled.mean, pooled.variance, share]), mean)
        pooled_mean, pooled_variance, share = (row.clone() for row in rows)
        context.save_for_backward(mean, pooled_mean, share)
        context.sums = sums
        return pooled_mean, pooled_variance

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        mean, pooled_mean, share = context.saved_tensors
        sums: LayerSums = context.sums
        own = torch.stack(gradients) * sums.is_counted  # so that no second derivative leads into a padding batch
        totals = _Sum.apply(own, sums.add_up_gradients, sums.add_up)  # type: ignore[no-untyped-call]
        of_mean, of_variance = share * totals
        return None, of_mean + 2 * (mean - pooled_mean) * of_variance, of_variance, None


class _Sum(torch.autograd.Function):
    """A sum over the workers. `add_up` and `add_up_gradients` are each the `adjoint` of the other."""

    @staticmethod
    def forward(
        context: Any, values: Tensor, add_up: Callable[[Tensor], Tensor], adjoint: Callable[[Tensor], Tensor]
    ) -> Tensor:
        context.swapped = (adjoint, add_up)
        return _upload(add_up(values), values)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return _Sum.apply(gradients[0], *context.swapped), None, None  # type: ignore[no-untyped-call]
