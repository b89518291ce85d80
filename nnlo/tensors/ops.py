"""Operations on long vectors: iteration in cache-sized blocks, weighted means, and random numbers from a key.

In blocks, a chain of operations is one pass over memory, and its temporary tensors are small.

The mean of vectors v_i of b_i samples each is sum b_i v_i / sum b_i. In float16, whose largest number is 65,504,
samples are counted in units of 256, so that the sum does not overflow.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from nnlo.tensors.fused import float_array, pointer_array, run_fused
from nnlo.tensors.missing import mark_missing

#: Elements per block: 256 KiB of float32.
BLOCK = 1 << 16
_FLOAT16_UNIT = 256
#: The odd multiplier and the shift of each round; the multipliers are xxHash's primes, as int32.
_ROUNDS = ((-1640531535, 15), (-2048144777, 13), (-1028477379, 16))
_BITS = 24


def iter_blocks(*vectors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Corresponding blocks of all `vectors`, which have the same shape (n,); the last block may be shorter.

    On an accelerator, where each call has a fixed cost, the whole is one block.
    """
    if all(vector.numel() <= BLOCK for vector in vectors) or not vectors[0].is_cpu:
        return iter([vectors])
    return zip(*(torch.split(vector, BLOCK) for vector in vectors), strict=True)


def scratch_for(vector: Tensor, scratch: Tensor) -> Tensor:
    """`scratch`, host memory for interim results; the like of it if `vector` is on an accelerator."""
    return scratch if vector.is_cpu else torch.empty_like(scratch, device=vector.device)


def keep_low_bits(numbers: Tensor, bits: int) -> Tensor:
    """Clear all other bits in place. The mask is a tensor, since devices written in Python take no number here."""
    return numbers.bitwise_and_(torch.tensor((1 << bits) - 1, device="cpu"))


def flag_finite(*vectors: Tensor) -> Tensor:
    """Whether no element is inf or nan, as a bool of shape () on the vectors' device, for which nothing waits."""
    floats = [vector for vector in vectors if vector.is_floating_point() and vector.numel()]
    if not floats:
        return vectors[0].new_ones((), dtype=torch.bool)
    return torch.stack([bound for vector in floats for bound in torch.aminmax(vector)]).isfinite().all()


def multiply_by_samples(vector: Tensor, samples: float) -> Tensor:
    """Multiply `vector` by its weight, in place; without samples, it becomes -0.0 even where it is not finite."""
    return vector.mul_(samples / samples_per_unit(vector)) if samples else mark_missing(vector)


def divide_by_samples(summed: Tensor, samples: float) -> Tensor:
    """Turn the sum of weighted vectors into their mean, in place; `samples`: those of all vectors."""
    return summed.div_(samples / samples_per_unit(summed))


def write_weighted_mean(vectors: Sequence[Tensor], samples: Sequence[float], out: Tensor, copy: Tensor) -> None:
    """Write the weighted mean of `vectors`, each of shape (n,), to `out` and `copy`, which may be among them.

    Vectors without samples are left out; there must be one that has some.
    """
    vectors = [vector for vector, count in zip(vectors, samples, strict=True) if count]
    weights = [count / samples_per_unit(out) for count in samples if count]
    total = sum(samples) / samples_per_unit(out)
    if run_fused("average", (out, copy), pointer_array(vectors), float_array(weights), len(weights), total):
        return
    for out_block, copy_block, *parts in iter_blocks(out, copy, *vectors):
        summed = parts[0] * weights[0]
        for part, weight in zip(parts[1:], weights[1:], strict=True):
            summed.add_(part * weight)
        copy_block.copy_(out_block.copy_(summed.div_(total)))


def samples_per_unit(vector: Tensor) -> int:
    """The number of samples whose weight is 1."""
    return _FLOAT16_UNIT if vector.dtype is torch.float16 else 1


def draw_uniform(key: Sequence[int], like: Tensor, first: int = 0) -> Tensor:
    """Uniform numbers in [0, 1) from position `first` on, as float32 with the shape (n,) and the device of `like`.

    Each number is a hash of the key and of its own position. No generator is involved, so there is no state to save,
    dropout is not disturbed, and all accelerators draw alike.
    """
    words = torch.arange(first, first + len(like), device=like.device).to(torch.int32)
    round_keys = np.random.SeedSequence(key).generate_state(len(_ROUNDS)).view(np.int32).tolist()
    for round_key, (multiplier, shift) in zip(round_keys, _ROUNDS, strict=True):
        words.bitwise_xor_(torch.tensor(round_key, device="cpu")).mul_(multiplier)
        words.bitwise_xor_(keep_low_bits(words >> shift, 32 - shift))
    return keep_low_bits(words, _BITS).float().div_(1 << _BITS)
