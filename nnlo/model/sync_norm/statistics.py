"""The maths of BatchNorm over the global batch: statistics that the workers pool, and their gradients.

The workers add up a few numbers for each channel, in float64. Where they can add on their GPUs, they do, and the host
waits for none of these sums. Otherwise they add on the host, which waits for a GPU once in each sum. The arithmetic
there is NumPy's, whose calls take a fraction of the time of torch's for so few numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import Any, NoReturn

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nnlo.errors import TrainingError
from nnlo.model.global_batch.backflow import choose_backward_sum
from nnlo.model.global_batch.step_group import StepGroup
from nnlo.runtime.accelerator import has_streams
from nnlo.torch_compat import is_func_transform_active

_Array = NDArray[np.float64]
#: Rounding may cost a variance this share of its value, or else the precision of the samples if that is coarser.
_TOLERANCE = 1e-12
_NO_REDUCTION = 0


def _refuse_transform(*arguments: Any, **keywords: Any) -> NoReturn:
    """Stands for the `jvp` and the `vmap` of an autograd function that adds up values over the workers."""
    raise TrainingError(
        "vmap or a forward-mode derivative leads through a synchronised BatchNorm layer: use torch.func.grad or vjp, "
        "put the layer in eval mode, or give sync_batchnorm=False"
    )


class LayerSums:
    """The sums over the workers for one call of a layer, forwards and backwards. A padding batch adds zeros.

    `number` is the layer's number in its model, from 1. `eps` is what it adds to its variance, and `x` its input.
    """

    def __init__(self, group: StepGroup, number: int, eps: float, x: Tensor) -> None:
        self._group = group
        self._number = number
        self.eps = eps
        self.is_counted = group.counts(x)  # by the backward pass, a loop may have fetched another batch

    def add_up(self, values: _Array) -> _Array:
        """The sum of the workers' values."""
        return self._add_up_by(self._group.add_up, values)

    def add_up_gradients(self, values: _Array) -> _Array:
        """As `add_up`, for values that are linear in each worker's gradient."""
        return self._add_up_by(self._group.add_up_gradients, values)

    def adds_on_device(self, values: Tensor) -> bool:
        """Whether the workers can add such values where they lie."""
        return self._group.sums_on_device and not values.is_cpu

    def add_up_on_device(self, vector: Tensor) -> Tensor:
        """As `add_up`, if it `adds_on_device`."""
        return self._group.add_up(self._number, vector if self.is_counted else torch.zeros_like(vector))

    def divide_gradient_sums(self, values: Sequence[Tensor], divisor: float | Tensor) -> Tensor:
        """`add_up_gradients` by `divisor`, where `values` lie. A padding batch is in no statistics, and gets zeros."""
        if self.adds_on_device(values[0]):
            rows = torch.stack(list(values))
            own = rows if self.is_counted else torch.zeros_like(rows)
            result = self._group.add_up_gradients(self._number, own.flatten()).view_as(rows) / divisor
        else:
            result = _upload(self.add_up_gradients(_download_rows(values)) / float(divisor), values[0])
        return result if self.is_counted else result.zero_()

    def _add_up_by(self, add_up: Callable[[int, Tensor], Tensor], values: _Array) -> _Array:
        vector = values.ravel() if self.is_counted else np.zeros(values.size)
        return add_up(self._number, torch.from_numpy(vector)).numpy().reshape(values.shape).copy()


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
    if is_func_transform_active():  # by operations that `torch.func.grad` and `vjp` can follow
        plain, mean, variance, total = _standardize(sums, x.to(torch.promote_types(x.dtype, torch.float32)))
        for running, value in ((running_mean, mean), (running_var, variance * total / (total - 1).clamp(min=1))):
            if running is not None:
                running.detach().lerp_(_cast(value.detach(), running), _cast(momentum * total.sign(), running))
        if weight is not None:
            plain = plain * _along_channels(weight, x)
        return _cast(plain if bias is None else plain + _along_channels(bias, x), x)
    moments = _measure(x.detach())
    like = moments[0]
    # Doubles need the host's second sum if their squares cancel; see `_pool`.
    pool = _pool_on_device if sums.adds_on_device(like) and like.dtype is torch.float32 else _pool_on_host
    count, rows = pool(sums, _count_values(x), moments)
    *statistics, unbiased = rows.unbind()
    share: Any = momentum * (count > 0)
    for running, value in ((running_mean, statistics[0]), (running_var, unbiased)):
        if running is not None:
            # Like torch's kernel, this must not count as a write: an earlier call in eval mode may have saved them.
            running.data.lerp_(_cast(value, running), _cast(share, running) if isinstance(share, Tensor) else share)
    weight = torch.ones_like(unbiased) if weight is None else _cast(weight, like)
    bias = torch.zeros_like(unbiased) if bias is None else _cast(bias, like)
    divisor = count.clamp(min=1) if isinstance(count, Tensor) else max(1, count)
    y: Tensor = _Normalize.apply(x, weight, bias, statistics, divisor, sums)  # type: ignore[no-untyped-call]
    # A subclass of Tensor wraps its results as views, and autograd lets nobody write to a view that a Function returns.
    return y if type(y) is Tensor else y.clone()


def _pool_on_host(sums: LayerSums, own_count: int, moments: Sequence[Tensor]) -> tuple[float | Tensor, Tensor]:
    """The number of all workers' values in a channel, and their mean, variance, 1 / std and unbiased variance."""
    counts, mean, variance = _pool(sums, np.array([own_count], np.float64), moments)
    count = counts.item()
    rows = [mean, variance, (variance + sums.eps) ** -0.5, variance * (count / max(1, count - 1))]
    return count, _upload(np.array(rows), moments[0])


def _pool_on_device(sums: LayerSums, own_count: int, moments: Sequence[Tensor]) -> tuple[float | Tensor, Tensor]:
    """As `_pool_on_host`, without a wait. In float64, the squares of float32 lose less than their own rounding has."""
    own = torch.cat([*moments, moments[0].new_ones(1)]).double()
    own_mean, own_square = own[:-1].chunk(2)
    own_square.addcmul_(own_mean, own_mean)
    totals = sums.add_up_on_device(own.mul_(own_count))
    count = totals[-1]
    mean, square = (totals[:-1] / count.clamp(min=1)).chunk(2)
    variance = square.addcmul(mean, mean, value=-1).clamp_(min=0)
    rows = [mean, variance, (variance + sums.eps).rsqrt(), variance * (count / (count - 1).clamp_(min=1))]
    return count.float(), torch.stack(rows).float()


def pool_moments(sums: LayerSums, count: int | Tensor, mean: Tensor, variance: Tensor) -> tuple[Tensor, Tensor]:
    """The mean and the biased variance of all workers' values, as differentiable functions of this worker's.

    `count` is the number of this worker's values in a channel, or a tensor with that number for each channel.
    """
    pooled_mean, pooled_variance, _, _ = _PoolMoments.apply(count, mean, variance, sums)  # type: ignore[no-untyped-call]
    return pooled_mean, pooled_variance


def _standardize(sums: LayerSums, x: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return `x` with the mean 0 and the variance 1 over all workers, and the mean, variance and count that it had."""
    axes = [0, *range(2, x.dim())]
    own_count = _count_values(x)
    own_mean = x.sum(axes) / max(1, own_count)
    own_variance = (x - _along_channels(own_mean, x)).square().sum(axes) / max(1, own_count)
    mean, variance, _, count = _PoolMoments.apply(own_count, own_mean, own_variance, sums)  # type: ignore[no-untyped-call]
    return (x - _along_channels(mean, x)) * _along_channels((variance + sums.eps).rsqrt(), x), mean, variance, count


def _count_values(x: Tensor) -> int:
    return x.numel() // x.shape[1]


def _measure(x: Tensor) -> Sequence[Tensor]:
    """The mean and the biased variance of each channel in a worker's part, in at least float32."""
    dtype = torch.float64 if x.dtype is torch.float64 else torch.float32
    if not x.numel():
        return x.new_zeros(2, x.shape[1], dtype=dtype).unbind()
    if not x.is_cpu:  # On a CPU, this kernel takes three times as long as the passes below. MPS lacks it.
        with suppress(NotImplementedError):  # It answers in the type of the running statistics that it is given.
            zeros = x.new_zeros(2, x.shape[1], dtype=dtype)
            return torch.batch_norm_update_stats(x, zeros[0], zeros[1], 0.0)
    axes = [0, *range(2, x.dim())]
    mean = x.mean(axes, keepdim=True, dtype=dtype)
    squares = torch.ops.aten.mse_loss.default(_cast(x, mean), mean, _NO_REDUCTION)  # one pass for (x - mean) ** 2
    return mean, squares.mean(axes)


@np.errstate(all="ignore")  # inf and nan are found in the gradient, as in any other layer
def _pool(sums: LayerSums, own_count: _Array, moments: Sequence[Tensor]) -> tuple[_Array, _Array, _Array]:
    """The count, the mean and the biased variance of all workers' values, from this worker's count and `moments`."""
    own = _download_rows(moments)
    own_mean, own_variance = own.copy()
    own[1] += own_mean * own_mean
    totals = sums.add_up(np.concatenate([(own * own_count).ravel(), own_count]))
    count = totals[own.size :]
    divisor = np.maximum(count, 1.0)
    mean, square = totals[: own.size].reshape(own.shape) / divisor
    variance = np.maximum(square - mean * mean, 0.0)
    # Far from 0, that difference cancels. All workers see so in the same sums, and add up deviations instead.
    if np.count_nonzero(square * _find_rounding(moments[0].dtype) - variance > sums.eps):
        variance = sums.add_up(own_count * (own_variance + (own_mean - mean) ** 2)) / divisor
    return count, mean, variance


@cache
def _find_rounding(dtype: torch.dtype) -> float:
    """The least variance, as a share of the mean square, that a sum of squares gives precisely enough for `dtype`."""
    return torch.finfo(torch.float64).eps / max(_TOLERANCE, torch.finfo(dtype).eps)


def _download(values: Tensor) -> _Array:
    return values.numpy(force=True).astype(np.float64)


def _download_rows(rows: Sequence[Tensor]) -> _Array:
    """A row on the host for each tensor. A device is waited for only once."""
    if rows[0].is_cpu:
        return np.array([row.numpy(force=True).ravel() for row in rows], np.float64)
    return _download(torch.stack([row.flatten() for row in rows]))


def _upload(values: _Array, like: Tensor) -> Tensor:
    """Values of the host in the type and on the device of `like`. A device with streams reads the memory at once."""
    on_host = _cast(torch.from_numpy(values.astype(np.float32) if like.dtype is torch.float32 else values), like)
    return on_host if like.is_cpu else on_host.to(like.device, non_blocking=has_streams(like.device))


def _cast(values: Tensor, like: Tensor) -> Tensor:
    return values if values.dtype is like.dtype else values.to(like.dtype)


def _along_channels(values: Tensor, x: Tensor) -> Tensor:
    return values.view(-1, *[1] * (x.dim() - 2))


def _apply_statistics(x: Tensor, weight: Tensor, bias: Tensor, mean: Tensor, variance: Tensor, eps: float) -> Tensor:
    return torch.batch_norm(x, weight, bias, mean, variance, False, 0.0, eps, torch.backends.cudnn.enabled)


class _Normalize(torch.autograd.Function):
    """BatchNorm with the statistics of all workers, by torch's kernels. It keeps only its input, as those do.

    With x̂ the normalised input and g the output's gradient, the input's gradient is
    weight / std * (g - mean(g) - x̂ mean(g x̂)), where the means are over all workers (Ioffe and Szegedy 2015,
    arXiv:1502.03167, section 3).
    """

    @staticmethod
    def forward(
        context: Any,
        x: Tensor,
        weight: Tensor,
        bias: Tensor,
        statistics: list[Tensor],
        count: float | Tensor,
        sums: LayerSums,
    ) -> Tensor:
        mean, variance, inverse_std = statistics
        context.save_for_backward(x, weight, mean, variance, inverse_std)
        context.count = count
        context.sums = sums
        return _apply_statistics(x, weight, bias, mean, variance, sums.eps)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        [gradient] = gradients
        x, weight, mean, variance, inverse_std = context.saved_tensors
        sums: LayerSums = context.sums
        if torch.is_grad_enabled():  # by operations that can be differentiated again, as for a gradient penalty
            axes = [0, *range(2, x.dim())]
            x = x.view_as(x)  # or the user's hooks on it would run twice
            gradient = gradient.to(weight.dtype)
            normalized, *_ = _standardize(sums, x.to(weight.dtype))
            of_x = None
            if x.requires_grad:
                [of_x] = torch.autograd.grad(normalized, x, gradient * _along_channels(weight, x), create_graph=True)
            return of_x, (gradient * normalized).sum(axes), gradient.sum(axes), None, None, None
        if x.numel():
            _, of_weight, of_bias = torch.ops.aten.native_batch_norm_backward.default(
                gradient, x, weight, None, None, mean, inverse_std, True, sums.eps, [False, True, True]
            )
        else:
            of_weight, of_bias = torch.zeros_like(weight), torch.zeros_like(weight)
        if not context.needs_input_grad[0]:
            return None, of_weight, of_bias, None, None, None
        means = sums.divide_gradient_sums((of_weight, of_bias), -context.count)
        scale = weight * inverse_std
        slope, offset = means.mul_(scale).unbind()
        of_x = _apply_statistics(x, slope, offset, mean, variance, sums.eps)
        return of_x.addcmul_(gradient, _along_channels(scale, x)), of_weight, of_bias, None, None, None

    jvp = staticmethod(_refuse_transform)


class _PoolMoments(torch.autograd.Function):
    """See `pool_moments`. It also returns this worker's share of the values of each channel, and their number."""

    @staticmethod
    def forward(count: int | Tensor, mean: Tensor, variance: Tensor, sums: LayerSums) -> tuple[Tensor, ...]:
        counts = _download(torch.as_tensor(count, device="cpu")).ravel()
        total, *moments = _pool(sums, counts, (mean, variance))
        rows = np.broadcast_arrays(*moments, counts * sums.is_counted / np.maximum(total, 1), total)
        return tuple(row.clone() for row in _upload(np.array(rows), mean))

    @staticmethod
    def setup_context(context: Any, inputs: tuple[Any, ...], output: Any) -> None:
        _, mean, _, context.sums = inputs
        pooled_mean, _, share, total = output
        context.mark_non_differentiable(share, total)
        context.save_for_backward(mean, pooled_mean, share)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        mean, pooled_mean, share = context.saved_tensors
        sums: LayerSums = context.sums
        own = torch.stack(gradients[:2]) * sums.is_counted  # so that no second derivative leads into a padding batch
        totals = _Sum.apply(own, *choose_backward_sum(sums.add_up, sums.add_up_gradients))  # type: ignore[no-untyped-call]
        of_mean, of_variance = share * totals
        return None, of_mean + 2 * (mean - pooled_mean) * of_variance, of_variance, None

    jvp = vmap = staticmethod(_refuse_transform)


class _Sum(torch.autograd.Function):
    """A sum over the workers. `add_up` and `add_up_gradients` are each the `adjoint` of the other."""

    @staticmethod
    def forward(values: Tensor, add_up: Callable[[_Array], _Array], adjoint: Callable[[_Array], _Array]) -> Tensor:
        return _upload(add_up(_download(values)), values)

    @staticmethod
    def setup_context(context: Any, inputs: tuple[Any, ...], output: Any) -> None:
        _, context.add_up, context.adjoint = inputs

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return _Sum.apply(gradients[0], context.adjoint, context.add_up), None, None  # type: ignore[no-untyped-call]

    jvp = vmap = staticmethod(_refuse_transform)
