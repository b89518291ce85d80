"""The training loss as a function of the weights, with its first two derivatives, computed by all ranks together.

The function's argument is a `Point`. Points can be read from a model and mixed, and have random directions.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from nnlo.comm.agreement import run_on_all
from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.data.loader import Batch
from nnlo.errors import DataError, OptionsError, describe_error
from nnlo.model import Loss, Metric, evaluate, user_code
from nnlo.model.metric_sums import weight_index
from nnlo.model.replica import place_objective
from nnlo.model.weighted_loss import WeightedLoss
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.named import as_real, find_owner, named_tensors
from nnlo.tensors.placement import HOST, sum_dtype
from nnlo.tensors.structure import map_tensors, to_device

#: The parameters and buffers of a model by name, on the CPU; complex ones with a last axis for their two parts.
Point: TypeAlias = Mapping[str, Tensor]

#: How the names of BatchNorm's variances end, in torch and in Keras.
_VARIANCES = ("running_var", "moving_variance")
#: The name of a Keras kernel in a torch module, such as "0_kernel"; its filters are on the last axis.
_KERAS_KERNEL = re.compile(r"\d+_\w*kernel")
_TRANSPOSED = (nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d)


class Objective:
    """The mean loss over fixed batches, in eval mode and without weight decay. All ranks make the same calls.

    Every rank has all batches: derivatives are shared out by batch, and many losses by point. Vectors are float64 of
    shape (n,), with the trainable parameters in their order.

    Args:
        module: This rank's own copy of the model, which is changed at will.
        loss: The loss, with the step that runs the model.
        batches: The samples, the same on all ranks.
        seed: For the random numbers that the step draws, which are the same whenever it is run on a batch.

    Attributes:
        names: Those of the trainable parameters.
        on_pass: Called after each pass over the data, for progress.
    """

    def __init__(
        self, transport: Transport, module: nn.Module, loss: Loss, batches: Sequence[Batch], seed: int
    ) -> None:
        assert isinstance(transport, CollectiveTransport)
        self.transport = transport
        self.module = module.eval()
        self.on_pass: Callable[[], object] = lambda: None
        self._batches = batches
        self._seed = seed
        self._parameters = {name: tensor for name, tensor in module.named_parameters() if tensor.requires_grad}
        if not self._parameters:
            raise OptionsError("the model has no trainable parameter: set requires_grad on the parameters to analyze")
        self.names = list(self._parameters)
        self._sizes = [as_real(tensor).numel() for tensor in self._parameters.values()]
        self.size = sum(self._sizes)
        self._device = next(iter(self._parameters.values())).device
        self._loss = loss if self._device == HOST else place_objective(loss, (), self._device)[0]
        for layer in module.modules():
            if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
                layer.sparse = False

    def vector_of(self, point: Point) -> Tensor:
        """The trainable weights of a point."""
        return torch.cat([point[name].double().flatten() for name in self.names])

    def move(self, point: Point, offset: Tensor) -> Point:
        """The point with a vector added to its trainable weights; its buffers stay as they are."""
        parts = zip(self.names, torch.split(offset, self._sizes), strict=True)
        return {**point, **{name: point[name] + part.view(point[name].shape) for name, part in parts}}

    async def losses(self, count: int, point_at: Callable[[int], Point]) -> list[float]:
        """The losses at the points with the numbers 0 to `count` - 1."""
        values: list[float] = []
        for first in range(0, count, self.transport.size):
            turn = torch.zeros(min(self.transport.size, count - first), dtype=torch.float64, device="cpu")

            def compute(turn: Tensor = turn, first: int = first) -> Tensor:
                if self.transport.rank < len(turn):
                    sums = self._sum_batches(point_at(first + self.transport.rank), range(len(self._batches)), None)
                    turn[self.transport.rank] = sums[0] / sums[1]
                return turn

            for value in (await self._sum_ranks(compute)).tolist():
                values.append(value)
                self.on_pass()
        return values

    async def gradient(self, point: Point) -> tuple[float, Tensor]:
        """The loss and its gradient."""
        return await self._differentiate(point, torch.autograd.backward)

    async def hessian_product(self, point: Point, vector: Tensor) -> Tensor:
        """The Hessian times a vector.

        Raises:
            OptionsError: If torch cannot differentiate the model twice.
            DataError: If the product is not finite.
        """
        vector = vector.to(sum_dtype(self._device)).to(self._device)
        _, product = await self._differentiate(point, partial(self._backward_twice, vector=vector))
        if not math.isfinite(product.sum()):
            raise DataError("the Hessian has inf or nan at these weights: give --measure sharpness,slice,surface")
        return product

    def evaluate(self, point: Point, batches: Sequence[Batch], metrics: Sequence[Metric]) -> dict[str, float]:
        """Loss and metrics as a validation computes them, on this rank alone."""
        _write_point(self.module, point)
        if self._device != HOST:
            metrics = place_objective(self._loss, metrics, self._device)[1]
        with user_code("evaluating the model"), isolated_rng(self._seed):
            return evaluate(self.module, ((*self._copy(b), b.samples) for b in batches), self._loss, metrics)

    async def _differentiate(self, point: Point, backward: Callable[[Tensor], None]) -> tuple[float, Tensor]:
        """The mean loss, and the mean of what `backward` leaves in the parameters' `grad`."""
        own = range(self.transport.rank, len(self._batches), self.transport.size)
        sums = await self._sum_ranks(partial(self._sum_batches, point, own, backward))
        self.on_pass()
        return float(sums[0] / sums[1]), sums[2:] / sums[1]

    async def _sum_ranks(self, compute: Callable[[], Tensor]) -> Tensor:
        sums = await run_on_all(self.transport, compute)
        await self.transport.wait([self.transport.all_reduce(sums)])
        return sums

    def _sum_batches(self, point: Point, numbers: range, backward: Callable[[Tensor], None] | None) -> Tensor:
        """The weighted sum of the batches' losses, the sum of their weights and, with `backward`, of derivatives."""
        sums = torch.zeros(2 + (self.size if backward else 0), dtype=sum_dtype(self._device), device=self._device)
        _write_point(self.module, point)
        with user_code("computing the loss"), torch.set_grad_enabled(backward is not None), _plain_kernels():
            for number in numbers:
                with isolated_rng(self._seed + number):
                    value, weight = self._batch_loss(self._batches[number])
                if not weight:
                    continue
                sums[0] += value.detach().to(sums.dtype) * weight
                sums[1] += weight
                if backward and value.requires_grad:
                    backward(value)
                    parts = torch.split(sums[2:], self._sizes)
                    for parameter, part in zip(self._parameters.values(), parts, strict=True):
                        if parameter.grad is not None:
                            part.add_(as_real(parameter.grad).flatten(), alpha=weight)
                        parameter.grad = None
        return sums.cpu().double()

    def _batch_loss(self, batch: Batch) -> tuple[Tensor, float]:
        """The loss that training differentiates, and what the batch counts with in a mean of gradients."""
        loss = self._loss
        result = loss.step(self.module, *self._copy(batch))
        if result.loss is None and isinstance(loss, WeightedLoss) and loss.weighs_batches:
            value, sums = loss.measure_result(result, ())
            return value, float(sums[weight_index(loss.sum_names(("loss",)))])
        return loss.of(result), batch.samples if result.weight is None else result.weight

    def _copy(self, batch: Batch) -> tuple[Any, Any]:
        """Features and labels on the model's device, in memory that the step may change."""
        x, y = to_device(map_tensors((batch.x, batch.y), Tensor.clone), self._device)
        return x, y

    def _backward_twice(self, value: Tensor, vector: Tensor) -> None:
        try:
            gradients = torch.autograd.grad(value, [*self._parameters.values()], create_graph=True, allow_unused=True)
            terms = [
                torch.dot(flat := as_real(gradient).flatten(), part.to(flat))
                for gradient, part in zip(gradients, torch.split(vector, self._sizes), strict=True)
                if gradient is not None and gradient.requires_grad
            ]
            torch.autograd.backward(terms)  # `grad` would pass over a function that is `once_differentiable`
        except torch.OutOfMemoryError:
            raise
        except RuntimeError as error:
            raise OptionsError(
                f"the model has no second derivative ({describe_error(error)}): "
                "give --measure without spectrum, trace and scaled"
            ) from error


@contextmanager
def _plain_kernels() -> Iterator[None]:
    """Avoid the fused kernels for attention and recurrent layers, which have no second derivative."""
    with sdpa_kernel(SDPBackend.MATH), torch.backends.cudnn.flags(enabled=False):
        yield


def read_point(module: nn.Module, like: Point | None = None) -> Point:
    """Copy the module's tensors. A tensor that has the same values in `like`, such as a frozen weight, is shared."""
    point = {}
    for name, tensor in named_tensors(module).items():
        if tensor.layout is torch.strided:
            values = as_real(tensor.detach()).to("cpu", copy=True)
            point[name] = like[name] if like and name in like and torch.equal(like[name], values) else values
    return point


def _write_point(module: nn.Module, point: Point) -> None:
    """Give the module these tensors. A variance that extrapolation has made negative becomes 0."""
    for name, tensor in named_tensors(module).items():
        if name in point:
            values = point[name].to(tensor.device, as_real(tensor).dtype, copy=True)
            values = values.clamp_(min=0) if name.endswith(_VARIANCES) else values
            tensor.data = torch.view_as_complex(values) if tensor.is_complex() else values


def mix_points(points: Sequence[Point], shares: Sequence[float]) -> Point:
    """The sum of the points times their shares, which add up to 1.

    Integers, and buffers that training has resized, are taken from the point with the largest share.
    """
    mixed = dict(points[max(range(len(points)), key=shares.__getitem__)])
    for name, nearest in mixed.items():
        tensors = [point.get(name, nearest) for point in points]
        is_mixable = nearest.is_floating_point() and all(tensor.shape == nearest.shape for tensor in tensors)
        if is_mixable and any(tensor is not nearest for tensor in tensors):
            mixed[name] = torch.zeros_like(nearest, dtype=torch.float64)
            for tensor, share in zip(tensors, shares, strict=True):
                mixed[name].add_(tensor, alpha=share)
    return mixed


def filter_direction(module: nn.Module, point: Point, names: Sequence[str], generator: torch.Generator) -> Tensor:
    """A random direction of the named parameters, shape (n,), in which each filter is as long as at `point`.

    Parameters of one dimension, such as biases and those of BatchNorm, get 0 (Li et al. 2018, arXiv:1712.09913).
    """
    parameters = dict(module.named_parameters())
    parts = []
    for name in names:
        weights = point[name].double()
        part = torch.zeros_like(weights)
        if parameters[name].dim() > 1:
            within = [axis for axis in range(weights.dim()) if axis != _filter_axis(module, name, weights.dim())]
            part.normal_(generator=generator)
            lengths = [torch.linalg.vector_norm(tensor, dim=within, keepdim=True) for tensor in (weights, part)]
            part *= lengths[0] / lengths[1]
        parts.append(part.flatten())
    return torch.cat(parts)


def _filter_axis(module: nn.Module, name: str, dimensions: int) -> int:
    """The axis of a parameter that counts its layer's outputs."""
    owner, leaf = find_owner(module, name)
    if _KERAS_KERNEL.fullmatch(leaf):
        return dimensions - 1
    return 1 if isinstance(owner, _TRANSPOSED) and owner.groups == 1 else 0
