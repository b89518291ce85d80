"""Long vectors in blocks that fit into the cache, so that a chain of operations is one pass over memory.

Otherwise each operation streams a vector of, say, 10 million elements through memory, and each temporary tensor takes
memory that the system has to zero first.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

#: Elements per block: 256 KiB of float32.
BLOCK = 1 << 16


def blocks(*vectors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Corresponding blocks of all `vectors`, which have the same shape (n,); the last block may be shorter."""
    if all(vector.numel() <= BLOCK for vector in vectors):
        return iter([vectors])
    return zip(*(torch.split(vector, BLOCK) for vector in vectors), strict=True)
