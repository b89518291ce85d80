"""Copies of single tensors, and what tells whether a tensor has been written to."""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from contextlib import suppress
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode

from nnlo.tensors.named import have_same_bytes
from nnlo.torch_compat import tensor_version

_WRITING_OPERATORS = ("__setitem__", "__iadd__", "__isub__", "__imul__", "__itruediv__", "__ior__", "__iand__")
_METADATA_METHODS = ("requires_grad_", "detach_", "share_memory_", "set_")
#: The number of elements from which a tensor is large, so that a copy of it needs a reason.
LARGE = 1 << 16
_INTEGERS = {
    torch.float16: torch.int16,
    torch.bfloat16: torch.int16,
    torch.float32: torch.int32,
    torch.float64: torch.int64,
}


class SavedTensor:
    """The memory and the values of a tensor.

    The values of large frozen weights, and with `waits_for_write` any dense ones, are copied only before a write.
    """

    def __init__(self, tensor: Tensor, waits_for_write: bool = False) -> None:
        self.tensor = tensor
        self.memory = tensor.detach()
        self.version = read_version(tensor)
        self.is_written = False
        self.values = self.memory
        self._is_steady = isinstance(tensor, nn.Parameter) and bool(_address(tensor)) and tensor.numel() >= LARGE
        waits_for_write = waits_for_write and bool(_address(tensor))
        if not waits_for_write and (tensor.requires_grad or not self._is_steady):
            self.values = self.memory.clone()

    def before_write(self) -> None:
        self.is_written = True
        if self.values is self.memory:
            self.values = self.memory.clone()

    @property
    def can_flip(self) -> bool:
        """Whether it is a trainable tensor without a copy, of a type that `flip_bits` takes."""
        is_plain = self.tensor.dtype in _INTEGERS and self.tensor.requires_grad and self.memory.dim() > 0
        return self.values is self.memory and is_plain and type(self.memory) is Tensor

    def flip_bits(self, share: float) -> None:
        """Change each value by about this `share`, which needs no copy, since a second call undoes it exactly."""
        bit = max(0, round(math.log2(share / torch.finfo(self.memory.dtype).eps)))
        # Without `data`, the version would count it. A copy that a pass has made since the first call has it too.
        for values in [self.memory] if self.values is self.memory else [self.memory, self.values]:
            for block in torch.split(values.data.view(_INTEGERS[values.dtype]), 1 + LARGE // values[0].numel()):
                has_higher_bits = (block << 1) >> (bit + 2) != 0  # without the sign, so that zeros stay zeros
                block ^= has_higher_bits.to(block.dtype) << bit

    def is_changed(self, current: Tensor | None, may_move: bool = False) -> bool:
        """Whether `current`, which has the tensor's name now, is another one, was written to, or has other values.

        With `may_move`, other memory is no sign of a write.
        """
        is_same = (
            not self.is_written
            and current is self.tensor
            and (may_move or (read_version(current), _address(current)) == (self.version, _address(self.memory)))
            and self._has_saved_values(current)
        )
        self._is_steady &= is_same
        return not is_same

    def restore(self, is_thorough: bool = True) -> None:
        """Put the values back. Unless `is_thorough`, large weights are not compared without a sign of a change."""
        if self.tensor.layout is not torch.strided:
            if not self._has_saved_values(self.tensor):
                self.tensor.copy_(self.values)
        else:
            if _address(self.tensor) != _address(self.memory) or self.tensor.shape != self.memory.shape:
                self.tensor.data = self.memory
            may_differ = self.is_written or not self._is_steady or read_version(self.tensor) != self.version
            if (is_thorough or may_differ) and not self._has_saved_values(self.memory):
                self.memory.copy_(self.values)
        self.is_written = False
        self.version = read_version(self.tensor)

    def _has_saved_values(self, tensor: Tensor) -> bool:
        if self.values is self.memory:
            return True
        return tensor.shape == self.values.shape and have_same_bytes(tensor, self.values)


def read_version(tensor: Tensor) -> int:
    """The count of in-place operations on a tensor, without those through `.data`."""
    return 0 if tensor.is_inference() else tensor_version(tensor)


def _address(tensor: Tensor) -> int:
    return tensor.data_ptr() if tensor.layout is torch.strided else 0


def find_storage(tensor: Tensor) -> int:
    """The address that a tensor has in common with its views; 0 if it has no memory, as within `torch.vmap`."""
    with suppress(RuntimeError):
        return tensor.untyped_storage().data_ptr()
    return 0


def has_escaped(tensor: Tensor) -> bool:
    """Whether the tensor was stored within `torch.vmap`, after which torch refuses any operation on it."""
    try:
        tensor.detach()
    except RuntimeError:
        return True
    return False


def has_lazy_tensors(module: nn.Module, recurse: bool = True) -> bool:
    """Whether a parameter or a buffer gets its shape only from the first batch."""
    return any(map(is_lazy, [*module.parameters(recurse), *module.buffers(recurse)]))


class Guarded(Protocol):
    """A tensor that is to be copied before it is written."""

    memory: Tensor

    def before_write(self) -> None: ...


class WriteRecorder(TorchFunctionMode):
    """Tells saved tensors of the in-place operations that are about to write to them, even through `.data`.

    For the tensors in `assignable`, an assignment to `.data` counts as a write too.
    """

    def __init__(self, saved: Sequence[Guarded], assignable: Container[Tensor] = frozenset()) -> None:
        super().__init__()
        self._assignable = assignable
        self._by_storage: dict[int, list[Guarded]] = {}
        for tensor in saved:
            if _address(tensor.memory):
                self._by_storage.setdefault(tensor.memory.untyped_storage().data_ptr(), []).append(tensor)

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not torch.compiler.is_compiling():
            name = getattr(func, "__name__", "")
            is_in_place = name.endswith("_") and not name.endswith("__") and name not in _METADATA_METHODS
            if is_in_place or name in _WRITING_OPERATORS or kwargs.get("inplace"):
                self._record(args[0] if args else kwargs.get("tensor"))  # `nn.init` passes it by name
            elif name == "__set__" and func == Tensor.data.__set__ and args[0] in self._assignable:  # type: ignore[attr-defined]
                self._record(args[0])
            else:
                self._record(kwargs.get("out"))
            if name in ("embedding", "embedding_bag") and kwargs.get("max_norm") is not None:
                self._record(args[1])
        return func(*args, **kwargs)

    def _record(self, target: Any) -> None:
        tensors: Sequence[Any] = target if isinstance(target, (list, tuple)) else [target]
        for tensor in tensors:
            if isinstance(tensor, Tensor) and type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided:
                with suppress(RuntimeError):  # the tensors within torch.func's transforms have no memory
                    self.before_write(tensor)

    def before_write(self, tensor: Tensor) -> None:
        """Called with each dense tensor that is about to be written to."""
        for saved in self._by_storage.get(tensor.untyped_storage().data_ptr(), ()):
            if 0 <= tensor.data_ptr() - saved.memory.data_ptr() < saved.memory.nbytes:
                saved.before_write()
