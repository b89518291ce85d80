"""The messages of a gather and of its backward pass, in `fit` and in custom loops. Tensors travel as raw bytes."""

from __future__ import annotations

import json
import math
import pickle
from collections.abc import Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from nnlo.errors import TrainingError
from nnlo.tensors.gather.joining import Joining
from nnlo.tensors.gather.parts import ListMemory, Outline, Part
from nnlo.tensors.gather.rows import Parts
from nnlo.tensors.placement import read_on_host
from nnlo.tensors.rows import Bytes, Form, align, as_array, view_tensor

#: The head of a message begins with its own length, in so many bytes.
_LENGTH_BYTES = 4
#: The ways in which a tensor travels: as raw bytes, by a collective on the devices, or pickled since it is not dense.
_RAW, _ON_DEVICE, _PICKLED = range(3)


class Message(NamedTuple):
    """What has arrived of a worker's part.

    Attributes:
        counts: False for a padding (dummy) batch, and for a worker without a batch.
        outlines: As in `Part`.
        tensors: As in `Part`, on the CPU; None for a tensor that has stayed on its device.
        device_forms: The types and shapes of the tensors that have stayed on their devices.
    """

    counts: bool
    outlines: list[Outline]
    tensors: list[Tensor | None]
    device_forms: list[Form]


def write_part(part: Part, counts: bool = True, leaves_on_device: bool = False) -> list[Bytes]:
    """Return the pieces of the message of `part`. With `leaves_on_device`, it has no values of tensors on a device."""
    forms = []
    pieces = []
    irregular = []
    for tensor in part.tensors:
        if leaves_on_device and not tensor.is_cpu:
            way = _ON_DEVICE
        elif tensor.layout is not torch.strided:
            way = _PICKLED
            irregular.append(tensor.detach().cpu())
        else:
            way = _RAW
            pieces += _pad(as_array(read_on_host(tensor)))
        forms.append((way, str(tensor.dtype).removeprefix("torch."), tensor.shape))
    pickled = pickle.dumps((part.outlines, irregular)) if part.outlines or irregular else b""
    head = json.dumps([counts, forms, len(pickled)]).encode()
    start = len(head).to_bytes(_LENGTH_BYTES, "little") + head + pickled
    return [*_pad(np.frombuffer(start, np.uint8)), *pieces]


def _pad(piece: Bytes) -> list[Bytes]:
    missing = align(len(piece)) - len(piece)
    return [piece, np.zeros(missing, np.uint8)] if missing else [piece]


def read_message(data: Bytes) -> Message:
    """Return the content of a message of `write_part`, in memory of its own. Without a batch, it has no bytes."""
    if not len(data):
        return Message(False, [], [], [])
    data = data.copy()
    start = _LENGTH_BYTES + int.from_bytes(data.data[:_LENGTH_BYTES], "little")
    counts, forms, pickled_bytes = json.loads(str(data.data[_LENGTH_BYTES:start], "ascii"))
    outlines, irregular = pickle.loads(data.data[start : start + pickled_bytes]) if pickled_bytes else ([], [])
    message = Message(counts, outlines, [], [])
    start = align(start + pickled_bytes)
    for way, name, shape in forms:
        dtype = getattr(torch, name)
        if way == _RAW:
            message.tensors.append(view_tensor(data, dtype, shape, start))
            start += align(math.prod(shape) * dtype.itemsize)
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
    for message in messages:
        tensors = [tensor for tensor in message.tensors if tensor is not None]
        # A padding batch need not have outlined its lists.
        is_usable = message.counts or (tensors and not joining.joins_items)
        packed.append(joining.pack(message.outlines, tensors) if is_usable else None)
    like = next(compress(packed, counts), None) or []
    tensors_by_worker = [[tensor[:0] for tensor in like] if own is None else own for own in packed]
    return Parts(tensors_by_worker, worker, weights, joining, counts)


def write_gradients(flags: Sequence[bool], rows: Tensor | None = None) -> list[Bytes]:
    """Return the pieces of a backward pass's message. Each worker gets its row of `rows`, shape (workers, n)."""
    pieces = _pad(np.array(flags, np.uint8))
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
