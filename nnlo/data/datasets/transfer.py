"""Sends batches from a loader process to its rank: large tensors and arrays in shared memory, the rest by the pipe."""

from __future__ import annotations

import io
import os
import pickle
import sys
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle, send_handle
from operator import attrgetter
from types import FunctionType
from typing import Any, NamedTuple

import cloudpickle
import torch
from torch import Tensor

from nnlo.runtime.memory_file import create_memory_file

#: Below so many bytes, copying through the pipe is cheaper than mapping a file.
_LEAST_SHARED_BYTES = 256 << 10


class PackedValue(NamedTuple):
    """A pickle, and the descriptor and the size of a file in memory for each buffer that is left out of it."""

    pickled: bytes
    files: list[tuple[int, int]]


class _TensorPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Hands the elements of a plain tensor to pickle as a buffer, as numpy does. torch would copy its whole storage."""

    def reducer_override(self, value: Any) -> Any:
        if _is_in_script(value):  # the rank has it too, and cloudpickle would send a copy
            return NotImplemented
        if not _is_plain_tensor(value):
            return super().reducer_override(value)
        dense = value.resolve_conj().resolve_neg()
        by_stride = sorted(range(dense.dim()), key=dense.stride, reverse=True)
        if not dense.permute(by_stride).is_contiguous():
            dense = dense.clone()
        elements = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8).numpy()
        return _rebuild_tensor, (pickle.PickleBuffer(elements), dense.dtype, tuple(dense.shape), dense.stride())


def _is_in_script(value: Any) -> bool:
    """Whether `value` is a class or a function that the user's script has under its name."""
    try:
        return (
            isinstance(value, type | FunctionType) and attrgetter(value.__qualname__)(sys.modules["__main__"]) is value
        )
    except AttributeError:
        return False


def _is_plain_tensor(value: Any) -> bool:
    if type(value) is not Tensor or not value.is_cpu or value.layout is not torch.strided:
        return False
    return not (value.is_nested or value.is_quantized or value.requires_grad or vars(value)) and value.numel() > 0


def _rebuild_tensor(buffer: Any, dtype: torch.dtype, shape: tuple[int, ...], strides: tuple[int, ...]) -> Tensor:
    elements = torch.frombuffer(buffer, dtype=dtype)
    if isinstance(buffer, bytearray):  # not aligned as torch's memory is, on which the bits of some kernels depend
        elements = elements.clone()
    return elements.as_strided(shape, strides)


def pack(value: Any) -> PackedValue:
    """Pickle a value for `send`. Where the system has no anonymous files, all of it goes into the pickle."""
    files: list[tuple[int, int]] = []

    def stays_in_pickle(buffer: pickle.PickleBuffer) -> bool:
        content = buffer.raw()
        descriptor = _write_memory_file(content) if content.nbytes >= _LEAST_SHARED_BYTES else None
        if descriptor is not None:
            files.append((descriptor, content.nbytes))
        return descriptor is None

    stream = io.BytesIO()
    _TensorPickler(stream, protocol=5, buffer_callback=stays_in_pickle).dump(value)
    return PackedValue(stream.getvalue(), files)


def _write_memory_file(content: memoryview) -> int | None:
    """The descriptor of a new anonymous file with this content; None if the system refuses it."""
    try:
        with open(create_memory_file("nnlo-batch"), "wb") as file:
            file.write(content)
            return os.dup(file.fileno())
    except OSError:
        return None


def send(connection: Connection, packed: PackedValue) -> None:
    """Send a value to the parent process, and close its files here."""
    connection.send([size for _, size in packed.files])
    for descriptor, _ in packed.files:
        send_handle(connection, descriptor, os.getppid())
        os.close(descriptor)
    connection.send_bytes(packed.pickled)


def receive(connection: Connection) -> Any:
    """The value that `send` has sent. Its shared memory is freed with the last tensor or array that uses it."""
    buffers = []
    for size in connection.recv():
        descriptor = recv_handle(connection)
        try:  # Python's mmap would keep a descriptor open for each batch that the program holds on to
            buffers.append(torch.from_file(f"/dev/fd/{descriptor}", shared=True, size=size, dtype=torch.uint8).numpy())
        finally:
            os.close(descriptor)
    return pickle.loads(connection.recv_bytes(), buffers=buffers)
