"""A sender's codec with error feedback: the encoding error of one vector is added to the next.

Seide et al. 2014; Karimireddy et al. 2019 (arXiv 1901.09847), algorithm 1. With residual e:

    p = v + e;  send C(p);  e = p - C(p)

so that all that was sent, plus the residual, is the sum of the vectors. If the compressed form is summed in transit,
rank i with the share b_i of the whole has

    p_i = b_i v_i + e_i;  all get C(sum p_i), which is the sum of C_i(p_i);  e_i = p_i - C_i(p_i)

and the same holds for the sums over all ranks, even if the shares change from round to round.

A codec whose `feedback_rate` a is below 1 gets only that share of what is left out: e = (1 - a) e + a (p - C(p)).

`easgd` and a master's replies need no error feedback, since they send differences of weights.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from nnlo.compress.base import Codec, Reduction, State
from nnlo.tensors.flat import is_all_finite
from nnlo.tensors.ops import flag_finite
from nnlo.tensors.placement import HOST
from nnlo.tensors.structure import map_tensors


class Compressor:
    """Encodes one sender's vectors; `state` holds the residual (None without feedback) and the codec's own state.

    Args:
        seed: the seed of the sender's random stream.
        tells: keep in `sent`, shape (n,), the last vector as its receivers decode it, which takes another pass. It is
            for a sender whose next vector contains what this vector has left out; `feedback` implies it.
        device: where the vectors are. A `state` from a checkpoint moves there when it is first used.
        in_place: save memory: `feedback` does not imply `tells`, and `encode_if` overwrites its vector.
    """

    def __init__(
        self,
        codec: Codec[Any],
        feedback: bool,
        seed: int,
        tells: bool = False,
        device: torch.device | None = None,
        in_place: bool = False,
    ) -> None:
        self.codec = codec
        self._in_place = in_place
        self._carries_error = feedback or tells
        self._keeps_sent = tells or (feedback and not in_place)
        self._seed = seed
        numel = codec.layout.numel if self._keeps_sent else 0
        self.sent = torch.zeros(numel, dtype=codec.layout.dtype, device=device or HOST)
        residual = self.sent.new_zeros(codec.layout.numel) if feedback else None
        self.state: State = {
            "residual": residual,
            "codec": codec.init(seed, self._carries_error),
            "unit": 1.0,
            "waits": False,
        }

    def encode(self, vector: Tensor, memory: Tensor) -> bool:
        """Encode `vector`, which must be finite, into `memory`; returns whether there is anything to send.

        There is nothing if the sum of vector and residual overflows the type: both are dropped then.
        """
        residual = self._prepare_residual()
        if residual is not None:
            vector = residual.add_(vector) if self.codec.feedback_rate == 1 else residual + vector
            if not is_all_finite(vector):
                residual.zero_()
                return False
        self.codec.encode(vector, memory, self.state["codec"])
        if self._keeps_sent:
            self.codec.decode(memory, self.sent)
        if residual is not None:
            residual.copy_(self._next_residual(vector, memory, residual))
        return True

    def encode_if(self, is_finite: Tensor, vector: Tensor, memory: Tensor) -> Tensor:
        """`encode` for an accelerator: nothing is read, so the caller can learn the result along with the bytes.

        Args:
            is_finite: `flag_finite` of `vector` and of all else that is sent with it. If it is false, the residual
                stays as it is.
            vector: any values; it is left unchanged, unless `in_place`.
            memory: receives the encoding, which encodes zeros if there is nothing to send.

        Returns:
            Whether there is anything to send, bool of shape () on the device.
        """
        residual = self._prepare_residual()
        is_sent = is_finite
        if not self._in_place:
            vector = vector.clone()
        if residual is not None:
            vector.add_(residual)
            is_sent = is_finite & flag_finite(vector)
        vector.masked_fill_(~is_sent, 0)
        self.codec.encode(vector, memory, self.state["codec"])
        if self._keeps_sent:
            self.codec.decode(memory, self.sent)
        if residual is not None:
            torch.where(is_finite, self._next_residual(vector, memory, residual), residual, out=residual)
        return is_sent

    def _next_residual(self, vector: Tensor, memory: Tensor, residual: Tensor) -> Tensor:
        """The residual after `vector` has been encoded into `memory`; overwrites `vector` with it."""
        if self._keeps_sent:
            vector.sub_(self.sent)
        else:
            self.codec.add_decoded(memory, vector, -1)
        rate = self.codec.feedback_rate
        return vector if rate == 1 else vector.mul_(rate).add_(residual, alpha=1 - rate)

    def reduce(self, vector: Tensor, share: float) -> Iterator[Tensor]:
        """Overwrite `vector` with the compressed mean of all ranks' vectors, each weighted by its `share`.

        The caller has to sum each tensor that is yielded over all ranks, in place, before it asks for the next tensor.
        `share` is this rank's weight; the weights of all ranks add up to 1. Raises TypeError if the codec is no
        Reduction.
        """
        if not isinstance(self.codec, Reduction):
            raise TypeError(f"{type(self.codec).__name__} cannot be summed in transit")
        vector.mul_(share)
        residual = self._prepare_residual()
        if residual is None:
            yield from self.codec.reduce(vector, None, self.state["codec"])
            return
        vector.copy_(residual.add_(vector))
        yield from self.codec.reduce(vector, self.sent, self.state["codec"])
        residual.sub_(self.sent)

    def reset(self) -> None:
        """Reset the residual and the codec's state, which may not be finite."""
        residual = self.state["residual"]
        if residual is not None:
            residual.zero_()
        self.state["codec"] = self.codec.init(self._seed, self._carries_error)

    def scale(self, factor: float) -> None:
        """Set the factor of the learning rate that vectors are applied with; the residual keeps its effect.

        At a factor of 0 the residual is held back until the factor is positive again.
        """
        self.state["waits"] = factor == 0
        if factor > 0 and self.state["residual"] is not None:
            self.state["residual"].mul_(self.state["unit"] / factor)
            self.state["unit"] = factor

    def _prepare_residual(self) -> Tensor | None:
        """The residual to add to the next vector; None if there is none, or if it is held back."""
        if not self.sent.is_cpu:
            self.state = map_tensors(self.state, lambda tensor: tensor.to(self.sent.device))
        residual: Tensor | None = self.state["residual"]
        return None if self.state["waits"] else residual
