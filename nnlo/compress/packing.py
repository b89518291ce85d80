"""Packs small non-negative integers into bytes without gaps: n codes of b bits take ceil(n b / 8) bytes.

    memory = torch.zeros(packed_bytes(len(codes), 3), dtype=torch.uint8)
    pack(codes, 3, memory)
    unpack(memory, 3, out)

Up to 8 bits, bit j of code i is bit (i b + j) % 8 of byte (i b + j) // 8. Wider codes are split into planes that follow
one another: the low 16 or 8 bits of all codes as they are, then the bits above, packed in the same way.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor

from nnlo.tensors.ops import keep_low_bits

Array: TypeAlias = "np.ndarray[Any, Any]"
#: Codes that are packed at a time, so that intermediate results stay in the cache.
BLOCK = 1 << 18
#: Bytes that `LookupDecoder` reads at a time, for the same reason.
_LOOKUP_BLOCK = 1 << 14
#: Widths in bits of the halves that `_compact_bits` joins, step by step.
_HALF_WIDTHS = (8, 16, 32)
_WORD = np.dtype("<u8")


def packed_bytes(n: int, bits: int) -> int:
    """The size in bytes of `n` packed codes of `bits` bits."""
    return -(-n * bits // 8)


def pack(codes: Tensor, bits: int, memory: Tensor) -> None:
    """Write codes, shape (n,), of 0 to 2**bits - 1 into `memory`, uint8 of shape (packed_bytes(n, bits),).

    `codes` may be of any integer type that holds them, or bool.
    """
    if not codes.is_cpu:
        _pack_on_device(codes, bits, memory)
        return
    source = codes.numpy()
    target = memory.numpy()
    for block, shift, width, part in _blocks(len(source), bits):
        _pack_plane(source[block] >> shift if shift else source[block], width, target[part])


def unpack(memory: Tensor, bits: int, out: Tensor) -> None:
    """Write the codes that `pack` was given to `out`, shape (n,), of any type that holds them."""
    if not out.is_cpu:
        _unpack_on_device(memory, bits, out)
        return
    source = memory.numpy()
    target = out.numpy()
    for block, shift, width, part in _blocks(len(target), bits):
        if shift == 0:
            _unpack_plane(source[part], width, target[block])
        else:
            above = np.empty(block.stop - block.start, np.int32)
            _unpack_plane(source[part], width, above)
            np.add(target[block], above << shift, out=target[block], casting="unsafe")


def cut_packed(memory: Tensor, n: int, bits: int, start: int, stop: int, out: Tensor) -> None:
    """Write codes `start` to `stop - 1` of the `n` that are packed in `memory` to `out`, packed as well."""
    for (_, width, plane), (_, _, cut_plane) in zip(_planes(n, bits), _planes(stop - start, bits), strict=True):
        first, shift = divmod(start * width, 8)
        source = memory.numpy()[plane.start + first :]
        target = out.numpy()[cut_plane]
        target[:] = source[: len(target)]
        if shift:
            following = source[1 : len(target) + 1]
            target >>= shift
            target[: len(following)] |= following << 8 - shift


def _planes(n: int, bits: int) -> Iterator[tuple[int, int, slice]]:
    """For each plane of n codes: its lowest bit, how many bits, and which bytes."""
    shift = start = 0
    while shift < bits:
        width = next(width for width in (16, 8, bits - shift) if shift + width <= bits)
        stop = start + packed_bytes(n, width)
        yield shift, width, slice(start, stop)
        shift += width
        start = stop


def _blocks(n: int, bits: int) -> Iterator[tuple[slice, int, int, slice]]:
    """For each block and plane of n codes: which codes, their lowest bit, how many bits, and which bytes."""
    for first in range(0, n, BLOCK):
        count = min(BLOCK, n - first)
        for shift, width, plane in _planes(n, bits):
            begin = plane.start + first * width // 8
            yield slice(first, first + count), shift, width, slice(begin, begin + packed_bytes(count, width))


def _pack_on_device(codes: Tensor, bits: int, memory: Tensor) -> None:
    codes = codes.to(torch.uint8 if bits <= 8 else torch.int32)
    for shift, width, plane in _planes(len(codes), bits):
        memory[plane] = _regroup_bits(codes >> shift if shift else codes, width, 8, plane.stop - plane.start)


def _unpack_on_device(memory: Tensor, bits: int, out: Tensor) -> None:
    for shift, width, plane in _planes(len(out), bits):
        codes = _regroup_bits(memory[plane].to(torch.uint8 if bits <= 8 else torch.int32), 8, width, len(out))
        if shift:
            out.add_(codes << shift)
        else:
            out.copy_(codes)


def _regroup_bits(numbers: Tensor, old: int, new: int, count: int) -> Tensor:
    """Read the low `old` bits of all numbers, one after another, as `count` numbers of `new` bits; zeros follow."""
    if old == new:
        return numbers
    unit = math.gcd(old, new)
    shifts = torch.arange(0, max(old, new), unit, dtype=numbers.dtype, device=numbers.device)
    digits = keep_low_bits(numbers[:, None] >> shifts[: old // unit], unit).flatten()
    length = count * (new // unit)
    digits = torch.cat([digits[:length], digits.new_zeros(max(0, length - len(digits)))])
    return (digits.view(count, new // unit) << shifts[: new // unit]).sum(1, dtype=numbers.dtype)


def _pack_plane(codes: Array, width: int, memory: Array) -> None:
    if width == 1:
        memory[:] = np.packbits(codes.astype(np.bool_, copy=False), bitorder="little")
    elif width in (8, 16):
        np.copyto(memory.view(f"<u{width // 8}"), codes, casting="unsafe")
    else:
        words = np.zeros(-(-len(codes) // 8), _WORD)
        np.copyto(words.view(np.uint8)[: len(codes)], codes, casting="unsafe")
        if 8 % width == 0:
            memory[:] = _join_codes(words, width)[: len(memory)]
        else:
            _write_low_bytes(_compact_bits(words, width), width, memory)


def _unpack_plane(memory: Array, width: int, out: Array) -> None:
    if width == 1:
        out[:] = np.unpackbits(memory, count=len(out), bitorder="little")
    elif width in (8, 16):
        out[:] = memory.view(f"<u{width // 8}")
    else:
        words = _read_low_bytes(memory, width, -(-len(out) // 8))
        out[:] = _spread_bits(words, width).view(np.uint8)[: len(out)]


def _join_codes(codes: Array, width: int) -> Array:
    """The bytes that codes of 2 or 4 bits fill, given one in each byte of `codes`."""
    count = 8 // width
    words = codes.view(f"<u{count}")
    for step in range(count.bit_length() - 1):
        words = words | words >> (8 - width << step)
    return words.astype(np.uint8)


def _compact_bits(words: Array, bits: int) -> Array:
    """Join the `bits` low bits of all bytes of a word at its lower end, two halves at a time; overwrites `words`."""
    for half in _HALF_WIDTHS:
        used_bits = half * bits // 8
        upper = words >> np.uint64(half - used_bits) & _lane_mask(half, used_bits, at=used_bits)
        words &= _lane_mask(half, used_bits)
        words |= upper
    return words


def _spread_bits(words: Array, bits: int) -> Array:
    """The inverse of `_compact_bits`; overwrites `words`."""
    for half in reversed(_HALF_WIDTHS):
        used_bits = half * bits // 8
        upper = words << np.uint64(half - used_bits) & _lane_mask(half, used_bits, at=half)
        words &= _lane_mask(half, used_bits)
        words |= upper
    return words


def _lane_mask(half: int, used_bits: int, at: int = 0) -> np.uint64:
    """A mask with `used_bits` bits set, from bit `at` on, in each lane of two halves of a word."""
    return np.uint64(sum((1 << used_bits) - 1 << at + lane for lane in range(0, 64, 2 * half)))


def _write_low_bytes(words: Array, bits: int, memory: Array) -> None:
    """Write the lower `bits` bytes of each word, one after another, as far as `memory` reaches."""
    whole = len(memory) // bits
    rows = words.view(np.uint8).reshape(-1, 8)
    target = memory[: whole * bits].reshape(-1, bits)
    for column in range(bits):
        target[:, column] = rows[:whole, column]
    memory[whole * bits :] = rows[whole:].ravel()[: len(memory) - whole * bits]


def _read_low_bytes(memory: Array, bits: int, count: int) -> Array:
    """Read what `_write_low_bytes` has written, as `count` words."""
    whole = len(memory) // bits
    words = np.zeros(count, _WORD)
    rows = words.view(np.uint8).reshape(-1, 8)
    source = memory[: whole * bits].reshape(-1, bits)
    for column in range(bits):
        rows[:whole, column] = source[:, column]
    rows[whole:].ravel()[: len(memory) - whole * bits] = memory[whole * bits :]
    return words


class LookupDecoder:
    """Unpacks codes of 1, 2 or 4 bits, byte by byte, as the values that they stand for.

    values: shape (2**bits,), one for each code.
    """

    def __init__(self, values: Tensor) -> None:
        bits = (len(values) - 1).bit_length()
        codes = np.arange(256)[:, None] >> np.arange(0, 8, bits) & (1 << bits) - 1
        self._rows = values[torch.from_numpy(codes)].view(torch.uint8).numpy()
        self._count = 8 // bits

    def read(self, memory: Tensor, out: Tensor) -> None:
        """Write the values of the codes in `memory` to `out`, shape (n,), of the type of `values`."""
        source = memory.numpy()
        target = out.view(torch.uint8).numpy()
        whole = len(out) // self._count
        size = self._rows.shape[1]
        rows = target[: whole * size].reshape(whole, size)
        rest = target[whole * size :]
        for start in range(0, whole, _LOOKUP_BLOCK):
            part = slice(start, min(start + _LOOKUP_BLOCK, whole))
            np.take(self._rows, source[part], axis=0, out=rows[part], mode="clip")
        if len(rest):
            rest[:] = self._rows[source[whole]][: len(rest)]
