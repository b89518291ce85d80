"""Gives all ranks a state of one rank, outside the steps of a training.

Large states travel in pieces, straight into the memory in which they stay. A piece that all ranks have already, as
after the steps of `allreduce`, is not sent: the ranks compare its checksum first.
"""

from __future__ import annotations

import io
import zlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.errors import RanksLost
from nnlo.storage.serialize import SerializedTree, Tree, TreeReader, save_to_bytes
from nnlo.tensors.named import view_bytes, view_memory
from nnlo.tensors.structure import fill_outline, is_dense, make_outline

#: A model travels in messages of about this size.
PIECE_BYTES = 1 << 22


def find_room(wanted: Tensor, own: object) -> Tensor:
    """Contiguous memory with the type and shape of `wanted`: `own` if that fits, or else new memory."""
    if is_dense(own) and own.is_contiguous() and (own.dtype, own.shape) == (wanted.dtype, wanted.shape):
        return own
    return torch.empty(wanted.shape, dtype=wanted.dtype, device="cpu")


async def broadcast_state(transport: Transport, state: Any, is_root: bool) -> Any:
    """Return the root's `state`, which may be anything that torch can save, on all ranks that are not lost.

    Another rank passes None, or a state of its own. If that has tensors of the same shapes and types as the root's,
    they are overwritten, and become those of the result. Otherwise, the result has new tensors on the CPU.
    """
    own_outline, tensors = make_outline(state)
    message = await _broadcast_bytes(transport, save_to_bytes(own_outline) if is_root else b"")
    if is_root:
        await broadcast_tensors(transport, tensors, is_root)
        return state
    outline = torch.load(io.BytesIO(message), map_location="cpu", weights_only=False)
    wanted: list[Tensor] = []

    def note(placeholder: Tensor) -> Tensor:
        wanted.append(placeholder)
        return placeholder

    fill_outline(outline, note)
    fits = [(one.dtype, one.shape) for one in tensors] == [(one.dtype, one.shape) for one in wanted]
    rooms = {one: find_room(one, tensors[index] if fits else None) for index, one in enumerate(wanted)}
    await broadcast_tensors(transport, list(rooms.values()), is_root)
    return fill_outline(outline, lambda placeholder: _with_strides(rooms.pop(placeholder), placeholder))


def _with_strides(tensor: Tensor, wanted: Tensor) -> Tensor:
    """The tensor in the memory format of `wanted`. A fused optimizer needs its state in that of the parameters."""
    if wanted.is_contiguous():
        return tensor
    return tensor.new_empty_strided(wanted.shape, wanted.stride()).copy_(tensor)


async def broadcast_tree(transport: Transport, tree: Tree, is_root: bool) -> Tree:
    """Return the root's `tree` on all ranks; the others get it as they would from a checkpoint."""
    if is_root:
        for piece in filter(None, SerializedTree(tree)):
            await transport.all_gather_bytes(bytes(piece))
        await transport.all_gather_bytes(b"")
        return tree
    reader = TreeReader("another rank")
    while message := b"".join(await transport.all_gather_bytes(b"")):
        reader.feed(message)
    return reader.result()


async def broadcast_tensors(transport: Transport, tensors: list[Tensor], is_root: bool) -> None:
    """Overwrite the other ranks' contiguous `tensors` with those of the root; lost ranks are left out."""
    if transport.size == 1:
        return
    own = [_compute_checksum(pieces) for pieces in _cut_into_messages(tensors)]
    are_roots, checksums = zip(*await all_gather_object(transport, [is_root, own]), strict=True)
    if not any(are_roots):
        raise _root_lost_error()
    for pieces, *of_ranks in zip(_cut_into_messages(tensors), *checksums, strict=True):
        if len(set(of_ranks)) == 1:
            continue
        if is_root:
            await _broadcast_bytes(transport, b"".join(view_memory(piece.cpu()) for piece in pieces))
            continue
        message = bytearray(await _broadcast_bytes(transport, b""))
        parts = torch.split(torch.frombuffer(message, dtype=torch.uint8), [len(piece) for piece in pieces])
        for piece, part in zip(pieces, parts, strict=True):
            piece.copy_(part)


async def _broadcast_bytes(transport: Transport, data: bytes) -> bytes:
    """The `data` of the one rank that has any. Raises RanksLost on all ranks if that rank is lost."""
    message = max(await transport.all_gather_bytes(data), key=len)
    if not message:
        raise _root_lost_error()
    return message


def _root_lost_error() -> RanksLost:
    error = RanksLost("a rank died while it sent its state to the others: start the job again")
    error.agreed = True
    return error


def _compute_checksum(pieces: list[Tensor]) -> int:
    checksum = 0
    for piece in pieces:
        checksum = zlib.crc32(view_memory(piece.cpu()), checksum)
    return checksum


def _cut_into_messages(tensors: list[Tensor]) -> Iterator[list[Tensor]]:
    """The bytes of the tensors, as lists of pieces that together have less than twice PIECE_BYTES."""
    pieces: list[Tensor] = []
    nbytes = 0
    for tensor in tensors:
        memory = view_bytes(tensor)
        for start in range(0, len(memory), PIECE_BYTES):
            pieces.append(memory[start : start + PIECE_BYTES])
            nbytes += len(pieces[-1])
            if nbytes >= PIECE_BYTES:
                yield pieces
                pieces = []
                nbytes = 0
    if pieces:
        yield pieces
