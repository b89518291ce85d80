"""A torch module laid out in one arena: its parameters form one flat tensor, and so do its gradients.

An arena is the memory of one message: a 64-byte header, float64 sums (loss and metrics of the samples behind the
update), the integer buffers, the float buffers (BatchNorm statistics) and finally a vector (parameters, a gradient or
whatever an algorithm sends). All are views of one piece of memory, so a message needs no packing.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError

HEADER_BYTES = 64
ALIGNMENT = 64


@dataclass(frozen=True)
class Slot:
    """Where one tensor of the module lies: `vector[offset : offset + size]`, in elements."""

    name: str
    shape: tuple[int, ...]
    offset: int

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    def view(self, vector: Tensor) -> Tensor:
        return vector[self.offset : self.offset + self.size].view(self.shape)


@dataclass(frozen=True)
class Layout:
    """Names, shapes and offsets of everything that a message carries; the same on every rank of a job.

    `buffers` are the float buffers, `counters` the integer ones.
    """

    dtype: torch.dtype
    parameters: tuple[Slot, ...]
    buffers: tuple[Slot, ...]
    counters: tuple[Slot, ...]
    digest: str

    @property
    def numel(self) -> int:
        """The number of trainable parameters."""
        return total(self.parameters)

    @classmethod
    def of(cls, module: nn.Module) -> Layout:
        """The layout of a module. Tied parameters appear once, frozen ones are left out.

        Raises OptionsError if there is nothing to train, if a tensor is uninitialised (lazy), or if the trainable
        parameters and float buffers do not share one real float type.
        """
        trained = [(n, p) for n, p in module.named_parameters() if p.requires_grad]
        if not trained:
            raise OptionsError("the model has no parameter to train (every one has requires_grad=False)")
        dtype = trained[0][1].dtype
        floats = [(n, b) for n, b in module.named_buffers() if b.is_floating_point() or b.is_complex()]
        for name, tensor in [*trained, *floats]:
            check_tensor(name, tensor, dtype)
        check_ties(trained)
        counters = [(n, b) for n, b in module.named_buffers() if not b.is_floating_point()]
        slots = (slots_of(trained), slots_of(floats), slots_of(counters))
        return cls(dtype, *slots, digest(dtype, slots, module))


def check_tensor(name: str, tensor: Tensor, dtype: torch.dtype) -> None:
    if isinstance(tensor, (nn.parameter.UninitializedParameter, nn.parameter.UninitializedBuffer)):
        raise OptionsError(f"'{name}' of the model has no shape yet: run one batch through it in build_model()")
    if not tensor.is_floating_point():
        raise OptionsError(f"'{name}' of the model is {tensor.dtype}: only floats can be trained")
    if tensor.dtype != dtype:
        raise OptionsError(f"'{name}' of the model is {tensor.dtype}, others are {dtype}: use one float type for all")


def check_ties(trained: Sequence[tuple[str, Tensor]]) -> None:
    """Raises OptionsError if two parameters share memory, which would end here."""
    names: dict[int, str] = {}
    for name, tensor in trained:
        if tensor.numel() and (other := names.setdefault(tensor.data_ptr(), name)) != name:
            raise OptionsError(
                f"'{other}' and '{name}' of the model share memory: to tie them, assign the parameter, not its data"
            )


def slots_of(tensors: Sequence[tuple[str, Tensor]]) -> tuple[Slot, ...]:
    slots, offset = [], 0
    for name, tensor in tensors:
        slots.append(Slot(name, tuple(tensor.shape), offset))
        offset += tensor.numel()
    return tuple(slots)


def total(slots: tuple[Slot, ...]) -> int:
    return slots[-1].offset + slots[-1].size if slots else 0


def digest(dtype: torch.dtype, slots: tuple[tuple[Slot, ...], ...], module: nn.Module) -> str:
    """A fingerprint of type, names, shapes and frozen values: ranks whose digests differ built different models."""
    names = [[(s.name, s.shape) for s in group] for group in slots]
    state = hashlib.sha256(json.dumps([str(dtype), names]).encode())
    for name, parameter in module.named_parameters():
        if not parameter.requires_grad:
            state.update(
                name.encode() + parameter.detach().cpu().contiguous().flatten().view(torch.uint8).numpy().tobytes()
            )
    return state.hexdigest()[:16]


class Arena:
    """One message laid out over `storage`, a uint8 tensor of `Arena.nbytes(layout, sums, encoded)` bytes.

    `sums` is the number of float64 sums. `payload` are the bytes of the vector or, if `encoded` is given, that many
    bytes of compressed data; there is no `vector` then.
    """

    vector: Tensor

    def __init__(self, layout: Layout, sums: int, storage: Tensor, encoded: int | None = None) -> None:
        self.layout, self.storage = layout, storage
        self.header = storage[:HEADER_BYTES]
        views = [
            storage[start : start + count * dtype.itemsize].view(dtype)
            for start, count, dtype in sections(layout, sums, encoded)
        ]
        self.sums, self.counters, self.buffers, self.payload = views
        self.has_buffers = bool(self.buffers.numel() or self.counters.numel())
        if encoded is None:
            self.vector, self.payload = self.payload, self.payload.view(torch.uint8)

    @cached_property
    def memory(self) -> memoryview:
        """The whole message as a memoryview, for packing and unpacking headers."""
        return self.storage.numpy().data

    @cached_property
    def totals(self) -> memoryview[float]:
        """The sums as a memoryview, which is faster to read than a tensor."""
        return self.memory[HEADER_BYTES : HEADER_BYTES + self.sums.nbytes].cast("d")

    @staticmethod
    def nbytes(layout: Layout, sums: int, encoded: int | None = None) -> int:
        start, count, dtype = list(sections(layout, sums, encoded))[-1]
        return start + aligned(count * dtype.itemsize)

    @staticmethod
    def sums_end(sums: int) -> int:
        """Size in bytes of the header and the sums, which can be sent without the rest."""
        return HEADER_BYTES + aligned(sums * torch.float64.itemsize)

    def copy_buffers(self, other: Arena) -> None:
        """Copy the float and integer buffers of another arena."""
        self.buffers.copy_(other.buffers)
        self.counters.copy_(other.counters)

    def copy_body(self, other: Arena) -> None:
        """Copy everything but the header of another arena."""
        self.storage[HEADER_BYTES:].copy_(other.storage[HEADER_BYTES:])


def sections(layout: Layout, sums: int, encoded: int | None) -> Iterator[tuple[int, int, torch.dtype]]:
    """Start in bytes, number of elements and type of each of the four sections after the header."""
    start = HEADER_BYTES
    last = (layout.numel, layout.dtype) if encoded is None else (encoded, torch.uint8)
    parts = ((sums, torch.float64), (total(layout.counters), torch.int64), (total(layout.buffers), layout.dtype), last)
    for count, dtype in parts:
        yield start, count, dtype
        start += aligned(count * dtype.itemsize)


def aligned(nbytes: int) -> int:
    return -(-nbytes // ALIGNMENT) * ALIGNMENT


class Flat:
    """A module whose parameters and float buffers are views of the memory given.

    `vector` has `layout.numel` elements, `buffers` as many as the module's float buffers; both may be parts of an
    arena. They take over the module's values. With `adopts`, for a vector that other ranks use as well, the module
    takes over the vector's values instead.
    """

    def __init__(
        self, module: nn.Module, layout: Layout, vector: Tensor, buffers: Tensor, adopts: bool = False
    ) -> None:
        self.module, self.layout = module, layout
        self.vector, self.buffers = vector, buffers
        self._floats = [(*owner_of(module, slot.name), slot.view(buffers)) for slot in layout.buffers]
        self._counters = [(*owner_of(module, slot.name), slot) for slot in layout.counters]
        parameters = [p for _, p in module.named_parameters() if p.requires_grad]
        for parameter, slot in zip(parameters, layout.parameters, strict=True):
            parameter.data = slot.view(vector) if adopts else placed(parameter.data, slot.view(vector))
        for owner, name, place in self._floats:
            buffer = getattr(owner, name)
            buffer.data = placed(buffer.data, place)
        for owner, name, _ in self._counters:
            buffer = getattr(owner, name)
            buffer.data = buffer.data.contiguous()  # what expand() returns cannot be written to

    def gather(self, counters: Tensor) -> None:
        """Copy the integer buffers to `counters` (int64), and make sure that `buffers` holds the float ones.

        Most modules update a buffer in place. If one has assigned a new tensor instead, its values are copied to
        `buffers`.
        """
        for owner, name, slot in self._counters:
            slot.view(counters).copy_(getattr(owner, name))
        for owner, name, place in self._floats:
            current = getattr(owner, name)
            if current.data_ptr() != place.data_ptr():
                setattr(owner, name, placed(current.detach(), place))

    def write_counters(self, counters: Tensor) -> None:
        for owner, name, slot in self._counters:
            getattr(owner, name).copy_(slot.view(counters))

    def load(self, vector: Tensor, buffers: Tensor, counters: Tensor) -> None:
        """Load another rank's weights and buffers."""
        self.vector.copy_(vector)
        self.buffers.copy_(buffers)
        self.write_counters(counters)


def owner_of(module: nn.Module, name: str) -> tuple[nn.Module, str]:
    """The submodule that holds a buffer, and the buffer's name there."""
    path, _, leaf = name.rpartition(".")
    return module.get_submodule(path), leaf


def finite(vector: Tensor) -> bool:
    """Whether no element is inf or nan. A finite sum proves it; otherwise all are checked, as sums may overflow."""
    if not (vector.is_floating_point() and vector.numel()):
        return True
    return math.isfinite(vector.sum().item()) or bool(torch.isfinite(vector).all())


def placed(value: Tensor, place: Tensor) -> Tensor:
    return place.copy_(value)
