"""The state of one rank as bytes: tensors in safetensors format, everything else as JSON in the file's metadata.

A tree consists of dictionaries with string or integer keys, lists, tuples, strings, numbers, None and tensors. Reading
creates only these types, so a file can never execute code. The state of an algorithm is converted to a tree first.
"""

from __future__ import annotations

import copy
import io
import json
import math
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeAlias

import torch
from torch import Tensor

from nnlo.algos import Algorithm
from nnlo.algos.base import State
from nnlo.errors import DataError
from nnlo.io_errors import retry_io
from nnlo.optim.flat_optimizer import FlatOptimizer
from nnlo.tensors.named import DTYPES, join_elements, split_elements, view_bytes, view_memory

Tree: TypeAlias = Any
#: The key of the JSON in the safetensors metadata.
METADATA_KEY = "nnlo"
#: The keys of JSON objects that stand for types which JSON does not have.
_TENSOR = "tensor"
_TUPLE = "tuple"
_NUMBERED = "numbered"
#: Under `_TENSOR` is a name, or a list that begins with a sparse layout, a dtype that safetensors lacks, or this word.
_COMPLEX = "complex"
_SPARSE_LAYOUTS = {str(layout): layout for layout in (torch.sparse_coo, torch.sparse_csr, torch.sparse_csc)}
#: The most bytes of a tensor that are copied from a device at a time.
PIECE_BYTES = 1 << 22

# The safetensors format: the length of the header, the header in JSON, and the tensors without gaps.
_LENGTH_BYTES = 8
_DTYPES = {
    "BOOL": torch.bool,
    **{f"I{bits}": getattr(torch, f"int{bits}") for bits in (8, 16, 32, 64)},
    **{f"U{bits}": getattr(torch, f"uint{bits}") for bits in (8, 16, 32, 64)},
    **{f"F{bits}": getattr(torch, f"float{bits}") for bits in (16, 32, 64)},
    "BF16": torch.bfloat16,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "C64": torch.complex64,
}
_DTYPE_NAMES = {dtype: name for name, dtype in _DTYPES.items()}
_MALFORMED = (AttributeError, KeyError, TypeError, ValueError, IndexError, RuntimeError)


def algorithm_state_dict(algorithm: Algorithm, state: State, update: Tensor | None = None) -> State:
    """The state as plain values and tensors, without `fixed` entries and those that lie in the update's memory."""
    return {
        name: value.state_dict() if hasattr(value, "state_dict") else value
        for name, value in state.items()
        if name not in algorithm.fixed and not _is_same_memory(value, update)
    }


def load_algorithm_state(state: State, saved: State) -> None:
    """Restore a saved state; tensors are overwritten in place, since others may use their memory.

    An optimizer that has no state yet takes over the tensors of `saved`.
    """
    for name, value in saved.items():
        if isinstance(state.get(name), FlatOptimizer):
            state[name].adopt_state(value)
        elif hasattr(state.get(name), "load_state_dict"):
            state[name].load_state_dict(value)
        elif isinstance(value, Tensor) and isinstance(state.get(name), Tensor):
            state[name].copy_(value)
        else:
            state[name] = value


def load_object_state(owner: Any, saved: Tree, shared: Collection[object] = ()) -> None:
    """Give a user's object a copy of its saved `state_dict`, with the classes of containers that it has now.

    A tree has only plain dicts and tuples, where the object may need a Counter, a defaultdict or a named tuple.
    The objects in `shared` are not copied.
    """
    current = None
    with suppress(Exception):  # an object need not have a state before it is loaded
        current = owner.state_dict()
    owner.load_state_dict(_with_classes(copy.deepcopy(saved, {id(part): part for part in shared}), current))


def _with_classes(saved: Tree, current: Any) -> Any:
    if isinstance(saved, dict) and isinstance(current, dict):
        restored = copy.copy(current)
        restored.clear()
        for key, value in saved.items():
            restored[key] = _with_classes(value, current.get(key))
        return restored
    if isinstance(saved, list | tuple) and isinstance(current, list | tuple) and len(saved) == len(current):
        make = getattr(current, "_make", type(saved))
        return make(map(_with_classes, saved, current))
    return saved


def split_replicated(saved: State, alike: Collection[str]) -> tuple[State, State]:
    """Split a saved state into a worker's own entries and those, named by `alike`, that are the same on all."""
    own = {name: value for name, value in saved.items() if name not in alike}
    return own, {name: value for name, value in saved.items() if name in alike}


def _is_same_memory(value: Any, update: Tensor | None) -> bool:
    return isinstance(value, Tensor) and update is not None and value.data_ptr() == update.data_ptr()


class SerializedTree:
    """A tree as a safetensors file, in pieces that are the tensors' own memory where possible.

    The tensors must not change until the pieces have been read. The safetensors library would hold the whole file in
    memory, and more than once.

    Raises:
        TypeError: If the tree contains a type that it may not.
    """

    def __init__(self, tree: Tree) -> None:
        tensors: dict[str, Tensor] = {}
        metadata = {METADATA_KEY: json.dumps(_encode(tree, tensors))}
        self._tensors = dict(sorted(tensors.items(), key=lambda item: (-item[1].itemsize, item[0])))
        self._head = encode_header(self._tensors, metadata)
        self._nbytes = len(self._head) + sum(tensor.nbytes for tensor in tensors.values())

    def __len__(self) -> int:
        """The size of the file in bytes."""
        return self._nbytes

    def __iter__(self) -> Iterator[memoryview]:
        yield memoryview(self._head)
        for tensor in self._tensors.values():
            yield from iterate_bytes(tensor)


def has_header_name(dtype: torch.dtype) -> bool:
    """Whether `encode_header` takes tensors of this dtype."""
    return dtype in _DTYPE_NAMES


def encode_header(tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> bytes:
    """The start of a safetensors file, which the bytes of the tensors follow in this order."""
    header: dict[str, Any] = {"__metadata__": metadata}
    end = 0
    for name, tensor in tensors.items():
        offsets = [end, end + tensor.nbytes]
        header[name] = {"dtype": _DTYPE_NAMES[tensor.dtype], "shape": tensor.shape, "data_offsets": offsets}
        end += tensor.nbytes
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % _LENGTH_BYTES)
    return len(text).to_bytes(_LENGTH_BYTES, "little") + text


def iterate_bytes(tensor: Tensor) -> Iterator[memoryview]:
    for piece in torch.split(view_bytes(tensor.resolve_conj().resolve_neg()), PIECE_BYTES):
        yield view_memory(piece.cpu())


@dataclass(frozen=True)
class StoredTensor:
    """A tensor that lies in a file from the byte `start` on. Unlike a mapped file, it takes no memory."""

    path: Path
    start: int
    dtype: torch.dtype
    shape: tuple[int, ...]

    @property
    def row_bytes(self) -> int:
        return math.prod(self.shape[1:]) * self.dtype.itemsize

    def join_elements(self, dtype: torch.dtype) -> StoredTensor:
        """The tensor of `dtype` whose elements are stored as the last axis of this one."""
        return replace(self, dtype=dtype, shape=self.shape[:-1])

    def read_rows(self, first: int, count: int) -> Tensor:
        """Raises DataError if the file cannot be read. A scalar has one row."""
        return retry_io(self.path, lambda: self._read_rows(first, count))

    def _read_rows(self, first: int, count: int) -> Tensor:
        rows = torch.empty((count, *self.shape[1:]), dtype=self.dtype, device="cpu")
        with _open_safetensors(self.path) as file:
            file.seek(self.start + first * self.row_bytes)
            if file.readinto(view_bytes(rows).numpy().data) != rows.nbytes:
                raise ValueError("it ends early")
        return rows


@contextmanager
def _open_safetensors(path: Path) -> Iterator[io.BufferedReader]:
    try:
        with open(path, "rb") as file:
            yield file
    except OSError as error:
        raise DataError(f"{path}: cannot read ({error.strerror}): all workers have to reach this file") from None
    except _MALFORMED as error:
        raise DataError(f"{path}: not a safetensors file, or a damaged one ({error})") from None


def read_header(path: Path) -> tuple[dict[str, StoredTensor], dict[str, str]]:
    """The tensors and the metadata of a safetensors file. Raises DataError."""
    return retry_io(path, lambda: _read_header(path))


def _read_header(path: Path) -> tuple[dict[str, StoredTensor], dict[str, str]]:
    with _open_safetensors(path) as file:
        length = int.from_bytes(file.read(_LENGTH_BYTES), "little")
        if length > path.stat().st_size:
            raise ValueError("it ends early")
        header = json.loads(file.read(length))
        metadata = header.pop("__metadata__", {})
        first = _LENGTH_BYTES + length
        tensors = {
            name: StoredTensor(path, first + entry["data_offsets"][0], _DTYPES[entry["dtype"]], tuple(entry["shape"]))
            for name, entry in header.items()
        }
    return tensors, metadata


def read_outline(path: Path) -> Tree:
    """The tree in a file, with a `StoredTensor` in the place of each tensor. Raises DataError."""
    tensors, metadata = read_header(path)
    return _decode(json.loads(metadata[METADATA_KEY]), tensors)


class TreeReader:
    """Reads a safetensors file piece by piece, each tensor straight into memory of its own. Errors name `source`."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._tensors: dict[str, Tensor] = {}
        self._text = ""
        self._fault: Exception | None = None
        self._rooms = self._make_rooms()
        self._room: memoryview | None = next(self._rooms)

    def feed(self, data: bytes | memoryview) -> None:
        """Add the next bytes of the file; `result` reports what is wrong with them."""
        rest = memoryview(data)
        try:
            while rest and self._fault is None:
                if self._room is None:
                    raise ValueError("bytes follow the last tensor")
                count = min(len(rest), len(self._room))
                self._room[:count] = rest[:count]
                self._room = self._room[count:] or next(self._rooms, None)
                rest = rest[count:]
        except _MALFORMED as error:
            self._fault = error

    def result(self) -> Tree:
        """The tree. Raises DataError if the file is damaged or incomplete."""
        try:
            if self._fault is not None or self._room is not None:
                raise self._fault or ValueError("the file ends early")
            return _decode(json.loads(self._text), self._tensors)
        except _MALFORMED as error:
            problem = f"not a part of a checkpoint, or a damaged one ({type(error).__name__})"
            raise DataError(f"{self._source}: {problem}") from None

    def _make_rooms(self) -> Iterator[memoryview]:
        """The memory for each part of the file, none of it empty; each is filled before the next is asked for."""
        length = bytearray(_LENGTH_BYTES)
        yield memoryview(length)
        text = bytearray()
        while missing := int.from_bytes(length, "little") - len(text):
            piece = bytearray(min(missing, PIECE_BYTES))  # a damaged length must not decide how much is allocated
            yield memoryview(piece)
            text += piece
        header = json.loads(text)
        self._text = header.pop("__metadata__")[METADATA_KEY]
        end = 0
        for name, entry in sorted(header.items(), key=lambda item: item[1]["data_offsets"]):
            tensor = self._tensors[name] = torch.empty(entry["shape"], dtype=_DTYPES[entry["dtype"]], device="cpu")
            if entry["data_offsets"] != [end, end + tensor.nbytes]:
                raise ValueError("a gap between tensors")
            end += tensor.nbytes
            if tensor.nbytes:
                yield view_bytes(tensor).numpy().data


def serialize(tree: Tree) -> bytes:
    """The tree as a safetensors file. Raises TypeError if it contains any other type."""
    return b"".join(iter(SerializedTree(tree)))


def deserialize(data: bytes, source: str) -> Tree:
    """The tree from a safetensors file. Raises DataError, which names the file as `source`."""
    reader = TreeReader(source)
    reader.feed(data)
    return reader.result()


def write_tree(path: Path, tree: Tree) -> None:
    """Write the tree as a safetensors file. Raises TypeError if it contains any other type."""
    with open(path, "wb") as file:
        file.writelines(SerializedTree(tree))


def read_tree(path: Path) -> Tree:
    """The tree in a safetensors file. Raises DataError."""

    def read() -> Tree:
        reader = TreeReader(str(path))
        with open(path, "rb") as file:
            while piece := file.read(PIECE_BYTES):
                reader.feed(piece)
        return reader.result()

    return retry_io(path, read)


def save_to_bytes(contents: Any) -> bytes:
    """What `torch.save` writes; unlike tensors, bytes pass between processes without shared memory."""
    file = io.BytesIO()
    torch.save(contents, file)
    return file.getvalue()


def _encode(value: Tree, tensors: dict[str, Tensor]) -> Any:
    """`value` as JSON can represent it; its tensors are added to `tensors`."""
    if isinstance(value, Tensor) and str(value.layout) in _SPARSE_LAYOUTS:
        sparse = value.detach().to_sparse().coalesce()
        return {_TENSOR: _encode([str(value.layout), sparse.indices(), sparse.values(), list(value.shape)], tensors)}
    if isinstance(value, Tensor):
        if value.layout is not torch.strided or value.is_quantized:
            raise TypeError(f"a tensor of {value.dtype} and {value.layout} cannot be saved: use a dense, real tensor")
        if not has_header_name(value.dtype):
            return {_TENSOR: _encode([str(value.dtype), split_elements(value)], tensors)}
        tensors[name := str(len(tensors))] = value.detach()
        return {_TENSOR: name}
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    if isinstance(value, complex):
        return {_TENSOR: [_COMPLEX, value.real, value.imag]}
    if isinstance(value, list):
        return [_encode(item, tensors) for item in value]
    if isinstance(value, tuple):
        return {_TUPLE: [_encode(item, tensors) for item in value]}
    if isinstance(value, dict):
        if all(isinstance(key, str) for key in value) and not value.keys() & {_TENSOR, _TUPLE, _NUMBERED}:
            return {key: _encode(item, tensors) for key, item in value.items()}
        if not all(isinstance(key, (str, int)) for key in value):
            raise TypeError("the keys of a checkpoint are text and whole numbers")
        return {_NUMBERED: [[key, _encode(item, tensors)] for key, item in value.items()]}
    raise TypeError(f"{type(value).__name__} cannot be saved: use numbers, text, tensors, lists, tuples and dicts")


def _decode(value: Any, tensors: Mapping[str, Tensor | StoredTensor]) -> Tree:
    """The inverse of `_encode`."""
    if isinstance(value, list):
        return [_decode(item, tensors) for item in value]
    if not isinstance(value, dict):
        return value
    if isinstance(value.get(_TENSOR), list):
        return _join_parts(*_decode(value[_TENSOR], tensors))
    if _TENSOR in value:
        return tensors[value[_TENSOR]]
    if _TUPLE in value:
        return tuple(_decode(item, tensors) for item in value[_TUPLE])
    if _NUMBERED in value:
        return {key: _decode(item, tensors) for key, item in value[_NUMBERED]}
    return {key: _decode(item, tensors) for key, item in value.items()}


def _join_parts(kind: str, *parts: Any) -> Tree:
    """The value that `_encode` has stored as a list under `_TENSOR`."""
    if kind == _COMPLEX:
        return complex(*parts)
    if kind in DTYPES:
        (data,) = parts
        if isinstance(data, StoredTensor):
            return data.join_elements(DTYPES[kind])
        return join_elements(data, DTYPES[kind])
    indices, values, shape = parts
    if isinstance(values, StoredTensor):
        return values
    sparse = torch.sparse_coo_tensor(indices, values, shape, device="cpu", check_invariants=True)
    return sparse.coalesce().to_sparse(layout=_SPARSE_LAYOUTS[kind])
