"""Has the trials compute in full float32, whatever the training computes in.

A trial looks for small differences between a batch and its parts. In 16 bits or in TF32, rounding would hide a term
that relates the samples, or pass for one. Only a step that fails without autocast is tried under `amp`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from nnlo.model.losses import Loss

#: The operators that may compute float32 with fewer bits, by their backends in `torch.backends`.
_OPERATORS = {"cuda": ["matmul"], "cudnn": ["conv", "rnn"], "mkldnn": ["matmul", "conv", "rnn"]}


def without_amp(loss: Loss) -> Loss:
    """Return the loss with a step that runs without autocast. It gets inputs of 16 bits as float32."""
    return loss if loss.step.amp is None else loss.with_step(replace(loss.step, amp=None, widens_inputs=True))


@contextmanager
def without_tf32() -> Iterator[None]:
    """A context in which matrix products, convolutions and recurrent layers use all bits of float32.

    torch has older settings for all operators, and since 2.9 newer ones for each. Both are set, since it refuses to
    read an older one that contradicts a newer one.
    """
    backends = torch.backends
    operators = [getattr(getattr(backends, name), one, None) for name, ones in _OPERATORS.items() for one in ones]
    newer = [(one, one.fp32_precision) for one in operators if one is not None and hasattr(one, "fp32_precision")]
    with ExitStack() as restore:
        for operator, precision in newer:
            restore.callback(_set_precision, operator, precision)
        _change(restore, torch.get_float32_matmul_precision, torch.set_float32_matmul_precision, "highest")
        _change(restore, lambda: backends.cudnn.allow_tf32, partial(setattr, backends.cudnn, "allow_tf32"), False)
        for operator, _ in newer:
            if operator.fp32_precision != "none":
                operator.fp32_precision = "ieee"
        yield


def _change(restore: ExitStack, read: Callable[[], Any], write: Callable[[Any], None], value: object) -> None:
    with suppress(RuntimeError):  # the script has used only the newer settings, or has frozen torch's flags
        if (before := read()) != value:
            write(value)
            restore.callback(write, before)


def _set_precision(operator: Any, precision: str) -> None:
    """With "none", an operator follows the setting of its backend. It stays so, if that gives the `precision`."""
    if operator.fp32_precision != precision:
        operator.fp32_precision = "none"
    if operator.fp32_precision != precision:
        operator.fp32_precision = precision
