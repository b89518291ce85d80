"""Random numbers on an accelerator that depend only on a key: each is a hash of the key and of its own position.

No generator is involved, so there is no state to save, dropout is not disturbed, and all accelerators draw alike.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from nnlo.tensors.ops import keep_low_bits

#: The odd multiplier and the shift of each round; the multipliers are xxHash's primes, as int32.
_ROUNDS = ((-1640531535, 15), (-2048144777, 13), (-1028477379, 16))
_BITS = 24


def draw_uniform(key: Sequence[int], like: Tensor, first: int = 0) -> Tensor:
    """Uniform numbers in [0, 1) from position `first` on, as float32 with the shape (n,) and the device of `like`."""
    words = torch.arange(first, first + len(like), device=like.device).to(torch.int32)
    round_keys = np.random.SeedSequence(key).generate_state(len(_ROUNDS)).view(np.int32).tolist()
    for round_key, (multiplier, shift) in zip(round_keys, _ROUNDS, strict=True):
        words.bitwise_xor_(torch.tensor(round_key, device="cpu")).mul_(multiplier)
        words.bitwise_xor_(keep_low_bits(words >> shift, 32 - shift))
    return keep_low_bits(words, _BITS).float().div_(1 << _BITS)
