"""Lets nnlo try a step on a GPU, and go on if the step fails.

A probe gives the user's code other samples than training does: fewer, a part of a batch, or with other weights. An
index may then be out of range. A CPU raises an exception, which the probe expects. A GPU asserts within the kernel, and
then refuses all further work of the process. So the arguments of such kernels are checked before their launch.

Each check waits for the device, so no step of the training runs with them. Kernels of extensions are not checked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor

from nnlo.torch_compat import find_eager_dispatch_mode, is_compiler_imported

#: In inference mode, a dispatch mode gets these operators instead of the kernels that they are composed of.
_COMPOSITES = {
    *("cross_entropy_loss", "nll_loss_nd", "nll_loss", "nll_loss2d"),
    *("one_hot", "embedding_bag", "take_along_dim"),
}


@contextmanager
def catch_kernel_asserts(device: torch.device) -> Iterator[None]:
    """A context in which `device` raises as a CPU does, and stays usable. Compiled code runs eagerly."""
    with eager_mode(), nullcontext() if device.type == "cpu" else _ArgumentChecker():
        yield


def eager_mode() -> AbstractContextManager[object]:
    """Compiled modules run as plain Python. Importing the compiler takes seconds, so only if that is done already."""
    return torch.compiler.set_stance("force_eager") if is_compiler_imported() else nullcontext()


class _ArgumentChecker(find_eager_dispatch_mode()):  # type: ignore[misc]
    """A `TorchDispatchMode`, which unlike a function mode also sees the kernels within a loss or TorchScript."""

    supports_higher_order_operators = True  # such as flex attention

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        # Subclasses of tensors, such as nested ones, give the arguments other meanings.
        is_plain = operator.namespace == "aten" and not types
        name = operator.__name__.partition(".")[0].removesuffix("_") if is_plain else ""
        if operator is torch.ops.aten.bernoulli_.float:  # its tensor is only the target, and torch leaves out p=0.5
            name = ""
        if name in _COMPOSITES:
            with self:
                return operator.decompose(*args, **kwargs)
        if name in _CHECKS and not (args[0].is_cpu or args[0].is_meta):
            # A wait for the device would spoil a CUDA graph that the model is recording.
            is_capturing = args[0].is_cuda and torch.cuda.is_current_stream_capturing()
            if not is_capturing:
                _CHECKS[name](*args)
        return operator(*args, **kwargs)


def _check_range(indices: Tensor, size: int, allows_negative: bool = False) -> None:
    if not indices.numel():
        return
    for index in torch.stack([indices.min(), indices.max()]).tolist():
        if not -size * allows_negative <= index < size:
            raise IndexError(f"index {index} is out of bounds for a dimension with size {size}")


def _check_indexing(tensor: Tensor, indices: Sequence[Tensor | None], *_: Any) -> None:
    """As in `tensor[:, rows, mask]`. torch checks the shape of a mask on the host."""
    dim = 0
    for index in indices:
        is_mask = index is not None and index.dtype in (torch.bool, torch.uint8)
        if index is not None and not is_mask and dim < tensor.dim():
            _check_range(index, tensor.size(dim), allows_negative=True)
        dim += index.dim() if index is not None and is_mask else 1


def _check_along(tensor: Tensor, dim: int, index: Tensor, *_: Any, allows_negative: bool = False) -> None:
    _check_range(index, tensor.size(dim) if tensor.dim() else 1, allows_negative)


def _check_rows(weight: Tensor, indices: Tensor, *_: Any) -> None:
    _check_range(indices, len(weight))


def _check_classes(scores: Tensor, target: Tensor, weight: Any, reduction: int, ignore_index: int) -> None:
    _check_range(target[target != ignore_index], scores.size(min(1, scores.dim() - 1)))


def _check_source(tensor: Tensor, mask: Tensor, source: Tensor) -> None:
    _, chosen = torch.broadcast_tensors(tensor, mask)  # type: ignore[no-untyped-call]
    _require(chosen.sum() <= source.numel(), "the source has fewer elements than the mask selects")


def _check_probabilities(*tensors: Any) -> None:
    for tensor in tensors:
        if isinstance(tensor, Tensor):
            _require((tensor >= 0) & (tensor <= 1), "all elements should be between 0 and 1")


def _check_weights(weights: Tensor, *_: Any) -> None:
    is_valid = weights.isfinite() & (weights >= 0) & (weights.sum(-1, keepdim=True) > 0)
    _require(is_valid, "invalid multinomial distribution")


def _require(condition: Tensor, message: str = "an assertion has failed") -> None:
    if not condition.all():
        raise RuntimeError(message)


#: For torch's kernels by name, what raises for the arguments at which they would assert.
_CHECKS: dict[str, Callable[..., None]] = {
    **dict.fromkeys(("index", "index_put", "_index_put_impl"), _check_indexing),
    **dict.fromkeys(("index_select", "index_add", "index_copy", "index_reduce"), _check_along),
    **dict.fromkeys(("gather", "scatter", "scatter_add", "scatter_reduce"), _check_along),
    **dict.fromkeys(
        ("take", "put"), lambda tensor, index, *_: _check_range(index, tensor.numel(), allows_negative=True)
    ),
    **dict.fromkeys(("embedding", "embedding_renorm", "_embedding_bag", "_embedding_bag_forward_only"), _check_rows),
    **dict.fromkeys(("nll_loss_forward", "nll_loss2d_forward"), _check_classes),
    "index_fill": lambda *args: _check_along(*args, allows_negative=True),
    "multi_margin_loss": lambda scores, target, *_: _check_range(target, scores.size(-1)),
    "masked_scatter": _check_source,
    "binary_cross_entropy": lambda scores, target, *_: _check_probabilities(scores, target),
    "bernoulli": lambda tensor, p=None: _check_probabilities(tensor if p is None else p),
    "multinomial": _check_weights,
    "_assert_async": _require,
}
