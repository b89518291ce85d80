"""Follows the script's default device and its current stream, which hold for one thread, in the code that nnlo runs.

A default device slows every call of torch, so nothing here sets one unless the script has.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from nnlo.runtime.accelerator import find_side_stream, use_stream
from nnlo.torch_compat import allow_graph_trees

T = TypeVar("T")


def default_device() -> torch.device:
    """Where this thread creates tensors. In torch 2.6, `get_default_device` misses a `with torch.device(...)`."""
    return torch.empty(0, device=None).device


def for_other_thread(work: Callable[[], T]) -> Callable[[], T]:
    """`work` for another thread, where it runs with the default device and the stream that this thread has now.

    On another stream, its kernels would race with those that this thread queues before and after it.
    """
    device = default_device()
    stream = find_side_stream()
    allow_graph_trees()

    def run() -> T:
        allow_graph_trees()
        with nullcontext() if device.type == "cpu" else device, use_stream(stream):
            return work()

    return run


def redirect_default_device(device: torch.device | str) -> AbstractContextManager[object]:
    """A context for code that computes on `device`: that is the default, if the script has made another GPU so."""
    default = default_device()
    if default.type == "cpu" or default == torch.device(device):
        return nullcontext()
    return torch.device(device)


class _HostSeed(TorchFunctionMode):
    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is Tensor.random_ and (generator := kwargs.get("generator")) is not None:
            drawn = torch.empty_like(args[0], device=generator.device)
            return args[0].copy_(func(drawn, *args[1:], **kwargs))
        return func(*args, **kwargs)


def allow_host_seed() -> AbstractContextManager[object]:
    """A context in which a DataLoader can start with a generator of the CPU; it draws a seed on the default device."""
    return nullcontext() if default_device().type == "cpu" else _HostSeed()
