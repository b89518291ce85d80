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
class TensorSlot:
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

    Attributes:
        dtype: the type of the parameters and float buffers.
        parameters: the trainable parameters.
        buffers: the float buffers.
        counters: the integer buffers.
        digest: a hash that differs between ranks that built different models.
    """

    dtype: torch.dtype
    parameters: tuple[TensorSlot, ...]
    buffers: tuple[TensorSlot, ...]
    counters: tuple[TensorSlot, ...]
    digest: str

    @property
    def numel(self) -> int:
        """The number of trainable parameters."""
        return count_elements(self.parameters)

    @classmethod
    def of(cls, module: nn.Module) -> Layout:
        """The layout of a module. Tied parameters appear once, frozen ones are left out.

        Raises:
            OptionsError: if there is nothing to train, if a tensor is uninitialised (lazy), or if the trainable
                parameters and float buffers do not share one real float type.
        """
        trained = [(n, p) for n, p in module.named_parameters() if p.requires_grad]
        if not trained:
            raise OptionsError("the model has no parameter to train (every one has requires_grad=False)")
        dtype = trained[0][1].dtype
        floats = [(n, b) for n, b in module.named_buffers() if b.is_floating_point() or b.is_complex()]
        for name, tensor in [*trained, *floats]:
            _check_tensor(name, tensor, dtype)
        _check_ties(trained)
        counters = [(n, b) for n, b in module.named_buffers() if not b.is_floating_point()]
        slots = (_make_slots(trained), _make_slots(floats), _make_slots(counters))
        return cls(dtype, *slots, _compute_digest(dtype, slots, module))


def _check_tensor(name: str, tensor: Tensor, dtype: torch.dtype) -> None:
    if isinstance(tensor, (nn.parameter.UninitializedParameter, nn.parameter.UninitializedBuffer)):
        raise OptionsError(f"'{name}' of the model has no shape yet: run one batch through it in build_model()")
    if not tensor.is_floating_point():
        raise OptionsError(f"'{name}' of the model is {tensor.dtype}: only floats can be trained")
    if tensor.dtype != dtype:
        raise OptionsError(f"'{name}' of the model is {tensor.dtype}, others are {dtype}: use one float type for all")


def _check_ties(trained: Sequence[tuple[str, Tensor]]) -> None:
    """Raises OptionsError if two parameters share memory, as they would not in the flat vector."""
    names: dict[int, str] = {}
    for name, tensor in trained:
        if tensor.numel() and (other := names.setdefault(tensor.data_ptr(), name)) != name:
            raise OptionsError(
                f"'{other}' and '{name}' of the model share memory: to tie them, assign the parameter, not its data"
            )


def _make_slots(tensors: Sequence[tuple[str, Tensor]]) -> tuple[TensorSlot, ...]:
    slots = []
    offset = 0
    for name, tensor in tensors:
        slots.append(TensorSlot(name, tuple(tensor.shape), offset))
        offset += tensor.numel()
    return tuple(slots)


def count_elements(slots: tuple[TensorSlot, ...]) -> int:
    """The length of the vector that holds these slots."""
    return slots[-1].offset + slots[-1].size if slots else 0


def _compute_digest(dtype: torch.dtype, slots: tuple[tuple[TensorSlot, ...], ...], module: nn.Module) -> str:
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
    """The sections of one message, as views of its memory: `header`, `sums`, `counters`, `buffers` and `vector`.

    `payload` are the bytes of the vector, or the compressed data.

    Args:
        layout: the model's layout.
        sums: the number of float64 sums.
        storage: uint8, of `Arena.nbytes(layout, sums, encoded)` bytes.
        encoded: the size of compressed data in bytes, which then take the place of `vector`; None without compression.
    """

    vector: Tensor

    def __init__(self, layout: Layout, sums: int, storage: Tensor, encoded: int | None = None) -> None:
        self.layout = layout
        self.storage = storage
        self.header = storage[:HEADER_BYTES]
        views = [
            storage[start : start + count * dtype.itemsize].view(dtype)
            for start, count, dtype in _sections(layout, sums, encoded)
        ]
        self.sums, self.counters, self.buffers, self.payload = views
        self.has_buffers = bool(self.buffers.numel() or self.counters.numel())
        if encoded is None:
            self.vector = self.payload
            self.payload = self.vector.view(torch.uint8)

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
        """The size in bytes of an arena with these arguments."""
        start, count, dtype = list(_sections(layout, sums, encoded))[-1]
        return start + align_up(count * dtype.itemsize)

    @staticmethod
    def sums_end(sums: int) -> int:
        """Size in bytes of the header and the sums, which can be sent without the rest."""
        return HEADER_BYTES + align_up(sums * torch.float64.itemsize)

    def copy_buffers(self, other: Arena) -> None:
        """Copy the float and integer buffers of another arena."""
        self.buffers.copy_(other.buffers)
        self.counters.copy_(other.counters)

    def copy_body(self, other: Arena) -> None:
        """Copy everything but the header of another arena."""
        self.storage[HEADER_BYTES:].copy_(other.storage[HEADER_BYTES:])


def _sections(layout: Layout, sums: int, encoded: int | None) -> Iterator[tuple[int, int, torch.dtype]]:
    """Start in bytes, number of elements and type of each of the four sections after the header."""
    start = HEADER_BYTES
    last = (layout.numel, layout.dtype) if encoded is None else (encoded, torch.uint8)
    parts = (
        (sums, torch.float64),
        (count_elements(layout.counters), torch.int64),
        (count_elements(layout.buffers), layout.dtype),
        last,
    )
    for count, dtype in parts:
        yield start, count, dtype
        start += align_up(count * dtype.itemsize)


def align_up(nbytes: int) -> int:
    """`nbytes` rounded up to a multiple of ALIGNMENT."""
    return -(-nbytes // ALIGNMENT) * ALIGNMENT


class FlatModel:
    """Turns the parameters and float buffers of a module into views of two flat vectors, which get their values.

    Args:
        module: the model.
        layout: its layout.
        vector: memory for the parameters, shape (layout.numel,); may be part of an arena.
        buffers: memory for the float buffers; may be part of an arena.
        adopts: the module takes over the values in `vector` instead, for a vector that other ranks use as well.
    """

    def __init__(
        self, module: nn.Module, layout: Layout, vector: Tensor, buffers: Tensor, adopts: bool = False
    ) -> None:
        self.module = module
        self.layout = layout
        self.vector = vector
        self.buffers = buffers
        self._float_buffers = [(*_buffer_owner(module, slot.name), slot.view(buffers)) for slot in layout.buffers]
        self._integer_buffers = [(*_buffer_owner(module, slot.name), slot) for slot in layout.counters]
        parameters = [p for _, p in module.named_parameters() if p.requires_grad]
        for parameter, slot in zip(parameters, layout.parameters, strict=True):
            parameter.data = slot.view(vector) if adopts else slot.view(vector).copy_(parameter.data)
        for owner, name, view in self._float_buffers:
            buffer = getattr(owner, name)
            buffer.data = view.copy_(buffer.data)
        for owner, name, _ in self._integer_buffers:
            buffer = getattr(owner, name)
            buffer.data = buffer.data.contiguous()  # what expand() returns cannot be written to

    def gather(self, counters: Tensor) -> None:
        """Copy the integer buffers to `counters` (int64), and make sure that `buffers` holds the float ones.

        Most modules update a buffer in place. If one has assigned a new tensor instead, its values are copied to
        `buffers`.
        """
        for owner, name, slot in self._integer_buffers:
            slot.view(counters).copy_(getattr(owner, name))
        for owner, name, view in self._float_buffers:
            current = getattr(owner, name)
            if current.data_ptr() != view.data_ptr():
                setattr(owner, name, view.copy_(current.detach()))

    def write_counters(self, counters: Tensor) -> None:
        """Set the module's integer buffers to `counters` (int64)."""
        for owner, name, slot in self._integer_buffers:
            getattr(owner, name).copy_(slot.view(counters))

    def load(self, vector: Tensor, buffers: Tensor, counters: Tensor) -> None:
        """Load another rank's weights and buffers."""
        self.vector.copy_(vector)
        self.buffers.copy_(buffers)
        self.write_counters(counters)


def _buffer_owner(module: nn.Module, name: str) -> tuple[nn.Module, str]:
    """The submodule that holds a buffer, and the buffer's name there."""
    path, _, leaf = name.rpartition(".")
    return module.get_submodule(path), leaf


def is_all_finite(vector: Tensor) -> bool:
    """Whether no element is inf or nan. A finite sum proves it; otherwise all are checked, as sums may overflow."""
    if not (vector.is_floating_point() and vector.numel()):
        return True
    return math.isfinite(vector.sum().item()) or bool(torch.isfinite(vector).all())
