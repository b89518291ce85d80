"""Tells whether a model may replay CUDA graphs of its own, which read its weights at the addresses of their capture.

Training usually moves the weights to a flat vector, and a graph would go on reading the old memory. So the tensors of
such a model stay where they are, and get a copy of the vector before each pass. That is right for any model, only
slower, so a mere sign of a graph is enough.
"""

from __future__ import annotations

from contextlib import suppress
from types import FunctionType

import torch
from torch import nn

from nnlo.tensors.placement import device_of
from nnlo.torch_compat import COMPILED_MODULE

#: The memory pool of all tensors that no graph has made.
_DEFAULT_POOL = (0, 0)


def may_replay_graphs(module: nn.Module) -> bool:
    """Whether a submodule has got another `forward`, as from `make_graphed_callables`, or the process has a graph."""
    # The graphs of `torch.compile` follow the weights by themselves.
    owners = (owner for owner in module.modules() if isinstance(vars(owner).get("forward"), FunctionType))
    if not all(hasattr(owner, COMPILED_MODULE) for owner in owners):
        return True
    if device_of(module).type == "cuda":
        with suppress(RuntimeError):  # only torch's own allocator lists its memory
            segments = torch.cuda.memory_snapshot()  # type: ignore[no-untyped-call]
            return any(tuple(segment["segment_pool_id"]) != _DEFAULT_POOL for segment in segments)
    return False
