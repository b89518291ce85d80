"""Lists the plain attributes of a model that may hold state, and sees which of their tensors a pass reads."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.data import Dataset

from nnlo.model.inspect.walker import MOST_ELEMENTS, SCALARS, is_holder, is_writer
from nnlo.tensors.named import named_owners, saved_name
from nnlo.torch_compat import MODULE_INTERNALS

_TOTAL_WRITES = ("copy_", "zero_", "fill_", "normal_", "uniform_", "bernoulli_", "random_")
_READS_AS_NUMBERS = ("item", "tolist", "numpy", "equal", "allclose", "__bool__", "__float__", "__int__", "__index__")
#: A step only adds to a meter, such as the sum of its losses. A moving average may be used after a warm-up.
_ADDITIONS = ("add", "add_", "__add__", "__iadd__", "__radd__")
#: These look only at the shape, the type and the device.
_LOOKALIKES = ("new_zeros", "new_ones", "new_empty", "new_full", "zeros_like", "ones_like", "empty_like")


def list_holders(model: nn.Module) -> Iterator[tuple[str, Any]]:
    """The submodules of the model and its loss modules, and the user's objects in them that hold a tensor, by path."""
    for path, owner in named_owners(model):
        yield saved_name(path), owner
        for name, value in list_attributes(owner).items():
            if type(value) in SCALARS or isinstance(value, (nn.Module, Dataset)) or not is_holder(value):
                continue
            if not is_writer(value) and any(map(list_plain_tensors, list_attributes(value).values())):
                yield saved_name(f"{path}.{name}".lstrip(".")), value


def list_attributes(holder: Any) -> dict[str, Any]:
    """The attributes of an object, without those that every module has."""
    return {name: value for name, value in getattr(holder, "__dict__", {}).items() if name not in MODULE_INTERNALS}


def list_plain_tensors(value: Any) -> list[Tensor]:
    """The dense tensor that an attribute is, or those in its short list, tuple or dict. Parameters do not count."""
    items = [value]
    if type(value) in (list, tuple, dict) and len(value) <= MOST_ELEMENTS:
        items = list(value.values() if isinstance(value, dict) else value)
    return [item for item in items if type(item) is Tensor and item.layout is torch.strided and not item.is_meta]


class ReadRecorder(TorchFunctionMode):
    """Notes which tensors a pass depends on: it computes with their values, or overwrites only a part of them.

    The `tensors` to watch are given by the paths of their attributes, and `read` gets the paths with such a tensor.
    A sum of single numbers reads nothing until its result is read, and `meters` gets the paths that take part in one.
    """

    def __init__(self, tensors: Mapping[str, Sequence[Tensor]]) -> None:
        super().__init__()
        self.read: set[str] = set()
        self.meters: set[str] = set()
        self._watched: dict[int, list[tuple[str, Tensor]]] = {}
        for path, own in tensors.items():
            for tensor in own:
                if address := find_storage(tensor):
                    self._watched.setdefault(address, []).append((path, tensor))

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        name = getattr(func, "__name__", "")
        result = func(*args, **kwargs)
        index = args[1] if name == "__setitem__" else None
        selects_all = index is Ellipsis or (isinstance(index, slice) and index == slice(None))
        is_total_write = name in _TOTAL_WRITES or selects_all
        target = args[0] if is_total_write and args else kwargs.get("out")
        is_in_place = (name.endswith("_") and not name.endswith("__")) or name.startswith(("__i", "__setitem"))
        outputs = {find_storage(tensor) for tensor in list_plain_tensors(result)}
        if name in _LOOKALIKES or not (outputs or is_in_place or name in _READS_AS_NUMBERS):
            return result
        inputs = [*args[is_total_write:], *(value for key, value in kwargs.items() if key != "out")]
        addresses = {find_storage(tensor) for value in inputs for tensor in list_plain_tensors(value)}
        if not is_in_place:  # to take a view reads nothing yet
            addresses -= outputs
        watched = {path: tensor for address in addresses for path, tensor in self._watched.get(address, ())}
        if isinstance(target, Tensor):  # first, since a meter that is updated with `out=` must stay watched
            overwritten = self._watched.pop(find_storage(target), ())
            self.read.update(path for path, tensor in overwritten if target.numel() < tensor.numel())
        if _is_meter_update(name, result) and all(tensor.numel() == 1 for tensor in watched.values()):
            self.meters.update(watched)
            self._watched.setdefault(find_storage(result), []).extend((path, result) for path in watched)
        else:
            self.read.update(watched)
        return result


def _is_meter_update(name: str, result: Any) -> bool:
    is_number = type(result) is Tensor and result.numel() == 1 and not result.requires_grad
    return is_number and name in _ADDITIONS


def find_storage(tensor: Tensor) -> int:
    """The address that a tensor has in common with its views; 0 if it has no memory, as within `torch.vmap`."""
    with suppress(RuntimeError):
        return tensor.untyped_storage().data_ptr()
    return 0
