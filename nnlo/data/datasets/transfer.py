"""Pickles what passes between a rank and its loader processes: the dataset one way, and batches the other way.

A batch's large tensors and arrays travel in shared memory, and the rest goes through the pipe.

The dataset is pickled only for a template that is a new interpreter. Classes and functions of the user's script
are pickled by value, so that the script does not run again. What processes share stays shared, as under
`multiprocessing`'s spawn: its values, locks, queues and pipes, and tensors in shared memory. Other tensors are copied;
torch would move them to /dev/shm, which is small in containers.
"""

from __future__ import annotations

import io
import os
import pickle
import socket
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing import current_process, resource_tracker
from multiprocessing.connection import Connection
from multiprocessing.context import set_spawning_popen
from multiprocessing.reduction import ForkingPickler, recvfds, sendfds
from multiprocessing.synchronize import SemLock
from operator import attrgetter
from types import FunctionType
from typing import Any, NamedTuple

import cloudpickle
import torch
from torch import Tensor, UntypedStorage

from nnlo.runtime.memory import create_memory_file

#: Below so many bytes, copying through the pipe is cheaper than mapping a file.
_LEAST_SHARED_BYTES = 256 << 10
#: Modules that were loaded from a user's files have such names, by which no other process can import them.
_USER_MODULE_PREFIX = "_nnlo_"
#: The modules that tell `multiprocessing` how to pickle pipes and shared values.
_SHARING_MODULES = ("multiprocessing.connection", "multiprocessing.heap", "multiprocessing.sharedctypes")
#: `multiprocessing` has no public way to join the resource tracker of a parent.
_TRACKER: Any = resource_tracker._resource_tracker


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
    return type(value) is Tensor and _is_dense_on_cpu(value) and not vars(value) and value.numel() > 0


def _is_dense_on_cpu(tensor: Tensor) -> bool:
    is_special = tensor.is_nested or tensor.is_quantized or tensor.requires_grad
    return tensor.is_cpu and tensor.layout is torch.strided and not is_special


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


def send_descriptor(connection: Connection, descriptor: int) -> None:
    with _as_socket(connection) as channel:
        sendfds(channel, [descriptor])


def receive_descriptor(connection: Connection) -> int:
    with _as_socket(connection) as channel:
        return recvfds(channel, 1)[0]


def _as_socket(connection: Connection) -> socket.socket:
    """With `socket.setdefaulttimeout`, a new socket object would leave the connection non-blocking for good."""
    channel = socket.fromfd(connection.fileno(), socket.AF_UNIX, socket.SOCK_STREAM)
    channel.setblocking(True)
    return channel


def send(connection: Connection, packed: PackedValue) -> None:
    """Send a value to the rank, and close its files here."""
    connection.send([size for _, size in packed.files])
    for descriptor, _ in packed.files:
        send_descriptor(connection, descriptor)
        os.close(descriptor)
    connection.send_bytes(packed.pickled)


def receive(connection: Connection) -> Any:
    """The value that `send` has sent. Its shared memory is freed with the last tensor or array that uses it."""
    buffers = []
    for size in connection.recv():
        descriptor = receive_descriptor(connection)
        try:  # Python's mmap would keep a descriptor open for each batch that the program holds on to
            buffers.append(torch.from_file(f"/dev/fd/{descriptor}", shared=True, size=size, dtype=torch.uint8).numpy())
        finally:
            os.close(descriptor)
    return pickle.loads(connection.recv_bytes(), buffers=buffers)


@dataclass
class _InheritedDescriptor:
    """A file descriptor that has the same number in the new interpreter."""

    number: int

    def detach(self) -> int:
        return self.number


@dataclass
class ProcessPickle:
    """A pickle for a new interpreter. To `multiprocessing`, it stands for the process that is being spawned.

    Attributes:
        data: The bytes for `load_in_process`.
        descriptors: The files that the interpreter must inherit.
    """

    data: bytes = b""
    descriptors: list[int] = field(default_factory=list)

    DupFd = _InheritedDescriptor

    def duplicate_for_child(self, descriptor: int) -> int:
        """Have the interpreter inherit a file. Raises OSError if it is not open."""
        os.fstat(descriptor)
        self.descriptors.append(descriptor)
        return descriptor


def pickle_for_process(value: Any) -> ProcessPickle:
    """Pickle `value`, which must live until the interpreter has loaded it. Raises whatever pickling it raises."""
    for name, module in list(sys.modules.items()):
        if name.startswith(_USER_MODULE_PREFIX):
            cloudpickle.register_pickle_by_value(module)
    pickled = ProcessPickle()
    tracker = pickled.duplicate_for_child(_TRACKER.getfd())  # starts the tracker if none runs, as spawn does
    file = io.BytesIO()
    pickle.dump((bytes(current_process().authkey), tracker), file)
    set_spawning_popen(pickled)  # type: ignore[arg-type]
    try:
        _SharingPickler(file).dump(value)
    finally:
        set_spawning_popen(None)
    pickled.data = file.getvalue()
    return pickled


def load_in_process(data: bytes) -> Any:
    """Load the value in the new interpreter, which takes over its parent's key and resource tracker.

    Queues of tensors need the key. A tracker of its own would delete the user's `SharedMemory` when this process ends.
    """
    file = io.BytesIO(data)
    key, tracker = pickle.load(file)
    current_process().authkey = key
    _TRACKER._fd = tracker
    return pickle.load(file)


class _SharingPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """cloudpickle, with the rules of `multiprocessing` and torch for what is shared."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self._reducers = ForkingPickler(io.BytesIO()).dispatch_table
        self._storages: dict[UntypedStorage, Any] = {}

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind is Tensor and self._share_storage(value):
            view = (value.storage_offset(), value.shape, value.stride())
            return _view_storage, (value.untyped_storage(), value.dtype, *view, vars(value))
        if kind is UntypedStorage and value in self._storages:
            return self._storages[value]
        if issubclass(kind, SemLock) and value.__getstate__()[-1] is None:  # it has no name; 3.11.4 would crash
            raise pickle.PicklingError("a lock of the start method fork works only in forks")
        if kind in self._reducers and self._reducers[kind].__module__ in _SHARING_MODULES:
            return self._reducers[kind](value)
        return super().reducer_override(value)

    def _share_storage(self, tensor: Tensor) -> bool:
        """Have the interpreter map the tensor's memory; returns False if the tensor is to be copied."""
        is_view_of_memory = _is_dense_on_cpu(tensor) and not (tensor.is_conj() or tensor.is_neg())
        if not is_view_of_memory or not tensor.is_shared():  # type: ignore[no-untyped-call]
            return False
        storage = tensor.untyped_storage()
        if storage not in self._storages:
            with suppress(OSError):  # a memory-mapped file counts as shared, but torch has closed it
                self._storages[storage] = self._reducers[UntypedStorage](storage)
        return storage in self._storages


def _view_storage(
    storage: UntypedStorage,
    dtype: torch.dtype,
    offset: int,
    shape: torch.Size,
    strides: tuple[int, ...],
    attributes: dict[str, Any],
) -> Tensor:
    tensor = torch.empty(0, dtype=dtype, device="cpu").set_(storage, offset, shape, strides)
    vars(tensor).update(attributes)
    return tensor
