"""Undoes HDF5's filters gzip, shuffle and fletcher32 on the bytes of a chunk, without holding the GIL for long.

Gzip is decoded by libdeflate, from the package `deflate`, which pip installs on x86-64 and ARM64. Without that package,
Python's slower zlib takes its place.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import TypeAlias

import numpy as np
from h5py import h5z
from numpy.typing import NDArray

from nnlo.data.hdf5.files import Filter

try:
    import deflate
except ImportError:  # it has no wheel for this platform
    HAS_LIBDEFLATE = False
else:
    HAS_LIBDEFLATE = True

Bytes: TypeAlias = NDArray[np.uint8]

_CHECKSUM_BYTES = 4
_CHECKSUM_MODULUS = 65535
#: The checksum's words are summed as a matrix with rows of this length.
_WORDS_IN_ROW = 1024


class UndecodableChunk(Exception):
    """The bytes of a chunk are not what its filters produce. HDF5 then reads the chunk, or says what is wrong."""


def can_undo(filters: Sequence[Filter]) -> bool:
    """Whether the filters are gzip and at most a shuffle and a checksum, in any order."""
    codes = [code for code, _, _, _ in filters]
    if h5z.FILTER_DEFLATE not in codes or len(set(codes)) < len(codes):
        return False
    if any(code == h5z.FILTER_SHUFFLE and len(settings) != 1 for code, _, settings, _ in filters):
        return False
    return set(codes) <= {h5z.FILTER_DEFLATE, h5z.FILTER_SHUFFLE, h5z.FILTER_FLETCHER32}


def undo_filters(stored: bytes, filters: Sequence[Filter], skipped: int, nbytes: int) -> Bytes:
    """Decode a chunk.

    Args:
        stored: The chunk as it is in the file.
        filters: The dataset's filters, for which `can_undo` holds.
        skipped: The chunk's filter mask, with a bit for each filter that was not applied to this chunk.
        nbytes: The size of a decoded chunk.

    Raises:
        UndecodableChunk: If the chunk is damaged, or has another size.
    """
    data = np.frombuffer(stored, np.uint8)
    for position in reversed(range(len(filters))):
        code, _, settings, _ = filters[position]
        if skipped >> position & 1:
            continue
        if code == h5z.FILTER_DEFLATE:
            data = _inflate(data, nbytes + _CHECKSUM_BYTES)  # netCDF4 compresses the checksum too
        elif code == h5z.FILTER_SHUFFLE:
            data = _unshuffle(data, settings[0])
        else:
            data = _strip_checksum(data)
    if len(data) != nbytes:
        raise UndecodableChunk
    return data


def _inflate(data: Bytes, most_bytes: int) -> Bytes:
    if HAS_LIBDEFLATE:
        try:
            return np.frombuffer(deflate.zlib_decompress(data.data, most_bytes), np.uint8)
        except deflate.DeflateError:
            raise UndecodableChunk from None
    stream = zlib.decompressobj()  # unlike `zlib.decompress`, it limits the size of the result
    try:
        inflated = stream.decompress(data.data, most_bytes + 1)
    except zlib.error:
        raise UndecodableChunk from None
    if not stream.eof:
        raise UndecodableChunk
    return np.frombuffer(inflated, np.uint8)


def _unshuffle(data: Bytes, item_bytes: int) -> Bytes:
    """The filter stores the first bytes of all elements, then the second, and so on. Left-over bytes come last."""
    if item_bytes <= 1:
        return data
    items = len(data) // item_bytes
    end = items * item_bytes
    planes = data[:end].reshape(item_bytes, items)
    result = np.empty_like(data)
    for position, plane in enumerate(planes):  # several times as fast as copying the transposed matrix
        result[position:end:item_bytes] = plane
    result[end:] = data[end:]
    return result


def _strip_checksum(data: Bytes) -> Bytes:
    content = data[:-_CHECKSUM_BYTES]
    if not len(content) or _fletcher32(content) != int.from_bytes(data[-_CHECKSUM_BYTES:].tobytes(), "little"):
        raise UndecodableChunk
    return content


def _fletcher32(data: Bytes) -> int:
    """HDF5's checksum: the sum of the n big-endian 16-bit words, and their sum with the weights n, n - 1, ..., 1."""
    count = (len(data) + 1) // 2
    rows = -(-count // _WORDS_IN_ROW)
    words = np.zeros((rows, _WORDS_IN_ROW), "<u2")
    words.reshape(-1).view(np.uint8)[: len(data)] = data
    row_sums = words.sum(axis=1, dtype=np.uint32).astype(np.int64)
    column_sums = words.sum(axis=0, dtype=np.int64)
    plain = int(row_sums.sum())
    if not plain:
        return 0
    # The weight of a word is `count` less its place, and its place follows from its row and its column.
    by_row = int(row_sums % _CHECKSUM_MODULUS @ np.arange(rows))
    by_column = int(column_sums @ np.arange(_WORDS_IN_ROW))
    weighted = count * plain - _WORDS_IN_ROW * by_row - by_column
    return _reduce_sum(weighted) << 16 | _reduce_sum(plain)


def _reduce_sum(little_endian_sum: int) -> int:
    """A positive sum as HDF5 stores it, from 1 to 65535. Modulo 65535, swapping a word's bytes multiplies by 256."""
    return (256 * little_endian_sum - 1) % _CHECKSUM_MODULUS + 1
