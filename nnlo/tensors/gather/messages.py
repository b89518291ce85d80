"""The messages of a gather and of its backward pass, in `fit` and in custom loops. Tensors travel as raw bytes."""

from __future__ import annotations

import json
import math
import pickle
from collections.abc import Sequence
from functools import lru_cache
from itertools import compress
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from nnlo.errors import TrainingError
from nnlo.tensors.gather.joining import Joining
from nnlo.tensors.gather.parts import ListMemory, Outline, Part
from nnlo.tensors.gather.rows import Parts
from nnlo.tensors.rows import Bytes, Form, align, as_array, view_tensor

#: The head of a message begins with its own length, in so many bytes.
_LENGTH_BYTES = 4
#: The ways in which a tensor travels: as raw bytes, by a collective on the devices, or pickled since it is not dense.
_RAW, _ON_DEVICE, _PICKLED = range(3)
_REMEMBERED_HEADS = 64


class Message(NamedTuple):
    """What has arrived of a worker's part.

    Attributes:
        counts: False for a padding (dummy) batch, and for a worker without a batch.
        outlines: As in `Part`.
        tensors: As in `Part`, on the CPU; None for a tensor that has stayed on its device.
        device_forms: The types and shapes of the tensors that have stayed on their devices.
        needs_gradients: For each of the `tensors`, whether it requires a gradient on its worker.
    """

    counts: bool
    outlines: list[Outline]
    tensors: list[Tensor | None]
    device_forms: list[Form]
    needs_gradients: Sequence[bool] = ()


class _Head(NamedTuple):
    """The start of a message, which says where the rest lies. Heads are cached, since they repeat.

    Attributes:
        data: The bytes of the head. In the message, the pickled outlines follow them.
        entries: For each tensor, the way in which it travels, its type and shape, and where its raw bytes begin.
        pickled_bytes: The length of the pickled outlines and irregular tensors.
        nbytes: The length of the whole message.
    """

    data: bytes
    counts: bool
    needs_gradients: list[bool]
    entries: list[tuple[int, torch.dtype, list[int], int]]
    pickled_bytes: int
    nbytes: int


@lru_cache(_REMEMBERED_HEADS)
def _write_head(
    counts: bool,
    needs_gradients: tuple[bool, ...],
    forms: tuple[tuple[int, torch.dtype, torch.Size], ...],
    pickled_bytes: int,
) -> _Head:
    named = [(way, str(dtype).removeprefix("torch."), shape) for way, dtype, shape in forms]
    text = json.dumps([counts, needs_gradients, named, pickled_bytes]).encode()
    return _read_head(len(text).to_bytes(_LENGTH_BYTES, "little") + text)


@lru_cache(_REMEMBERED_HEADS)
def _read_head(data: bytes) -> _Head:
    counts, needs_gradients, forms, pickled_bytes = json.loads(data[_LENGTH_BYTES:])
    entries = []
    end = align(len(data) + pickled_bytes)
    for way, name, shape in forms:
        dtype = getattr(torch, name)
        entries.append((way, dtype, shape, end))
        if way == _RAW:
            end += align(math.prod(shape) * dtype.itemsize)
    return _Head(data, counts, needs_gradients, entries, pickled_bytes, end)


def write_part(part: Part, counts: bool = True, leaves_on_device: bool = False) -> Bytes:
    """Return the message that carries this worker's `part` of a gather.

    Args:
        counts: False if the part is from a padding (dummy) batch.
        leaves_on_device: Whether to leave out the values of tensors on a device, which another collective then sends.
    """
    forms = []
    irregular = []
    for tensor in part.tensors:
        way = _RAW
        if leaves_on_device and not tensor.is_cpu:
            way = _ON_DEVICE
        elif tensor.layout is not torch.strided:
            way = _PICKLED
            irregular.append(tensor.detach().cpu())
        forms.append((way, tensor.dtype, tensor.shape))
    pickled = pickle.dumps((part.outlines, irregular)) if part.outlines or irregular else b""
    needs_gradients = tuple([tensor.requires_grad for tensor in part.tensors])
    head = _write_head(counts, needs_gradients, tuple(forms), len(pickled))
    data = np.zeros(head.nbytes, np.uint8)
    data.data[: len(head.data) + len(pickled)] = head.data + pickled
    for tensor, (way, dtype, shape, start) in zip(part.tensors, head.entries, strict=True):
        if way == _RAW:
            view_tensor(data, dtype, shape, start).copy_(tensor.detach().cpu())
    return data


def read_message(data: Bytes) -> Message:
    """Decode a message of `write_part` into memory of its own. A worker without a batch sends an empty message."""
    if not len(data):
        return Message(False, [], [], [])
    data = data.copy()
    end = _LENGTH_BYTES + int.from_bytes(data.data[:_LENGTH_BYTES], "little")
    head = _read_head(bytes(data.data[:end]))
    outlines, irregular = pickle.loads(data.data[end : end + head.pickled_bytes]) if head.pickled_bytes else ([], [])
    message = Message(head.counts, outlines, [], [], head.needs_gradients)
    for way, dtype, shape, start in head.entries:
        if way == _RAW:
            message.tensors.append(view_tensor(data, dtype, shape, start))
        elif way == _PICKLED:
            message.tensors.append(irregular.pop(0))
        else:
            message.tensors.append(None)
            message.device_forms.append((dtype, shape))
    return message


def pack_parts(messages: Sequence[Message], worker: int, weights: Sequence[float], memory: ListMemory) -> Parts:
    """Decide how the parts of all workers are joined, and pack each. `worker` is this worker's index."""
    counts = [message.counts for message in messages]
    joining = Joining([message.outlines for message in compress(messages, counts)], memory)
    packed: list[list[Tensor] | None] = []
    tracked: set[int] = set()
    for message in messages:
        tensors = [tensor for tensor in message.tensors if tensor is not None]
        # A padding batch need not have outlined its lists.
        is_usable = message.counts or (tensors and not joining.joins_items)
        packed.append(joining.pack(message.outlines, tensors) if is_usable else None)
        if is_usable:
            tracked.update(joining.find_fields(message.outlines, message.needs_gradients))
    like = next(compress(packed, counts), None) or []
    tensors_by_worker = [[tensor[:0] for tensor in like] if own is None else own for own in packed]
    return Parts(tensors_by_worker, worker, weights, joining, counts, tracked)


def write_gradients(flags: Sequence[bool], rows: Tensor | None = None) -> list[Bytes]:
    """Return the pieces of a backward pass's message. Each worker gets its row of `rows`, shape (workers, n)."""
    pieces = [np.frombuffer(bytes(flags).ljust(align(len(flags)), b"\0"), np.uint8)]
    if rows is not None:
        pieces.append(as_array(rows.cpu()).reshape(len(rows), rows.shape[1] * rows.itemsize))
    return pieces


def read_flags(messages: Sequence[Bytes], count: int) -> list[bool]:
    """Return for each of the `count` flags of `write_gradients` whether any of the `messages` has it set."""
    _check_lengths([len(message) for message in messages], count, math.inf)
    return [any(flags) for flags in zip(*(message.data[:count] for message in messages), strict=True)]


def read_gradients(messages: Sequence[Bytes], factors: Sequence[float], flag_count: int, like: Tensor) -> Tensor:
    """Return the row that each worker has sent times its factor, on the CPU, in the type and shape of `like`.

    A worker whose factor is 0 need not have sent a row.
    """
    start = align(flag_count)
    nbytes = like.shape[1] * like.itemsize
    _check_lengths([len(message) for message in compress(messages, factors)], start + nbytes, start + nbytes)
    received = np.zeros((len(messages), nbytes), np.uint8)
    for worker in compress(range(len(messages)), factors):
        received[worker] = messages[worker][start:]
    rows = view_tensor(received, like.dtype, like.shape)
    if not set(factors) <= {0, 1}:
        rows.mul_(torch.tensor(factors, dtype=torch.float64, device="cpu")[:, None])
    return rows


def _check_lengths(lengths: Sequence[int], least: int, most: float) -> None:
    if not all(least <= length <= most for length in lengths):
        raise TrainingError(
            "the workers differentiate the results of different gathers: use the same ones in the loss of every worker"
        )
