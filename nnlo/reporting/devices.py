"""Says at the start of a run what it computes on, and what carries the gradients of its GPUs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch

from nnlo.text.formatting import pluralize


def describe_computing(gpu_models: Sequence[str], exchange: str = "") -> str:
    """For example "computes on 8 GPUs (NVIDIA A100), gradients by NCCL".

    Args:
        gpu_models: The model of each GPU that is in use.
        exchange: What travels between the ranks, and how; empty if nothing does. It is said only for GPUs,
            where a detour through the host is worth mending.
    """
    if not gpu_models:
        return "computes on the CPU"
    counts = Counter(gpu_models)
    models = [model if len(counts) == 1 else f"{count} x {model}" for model, count in counts.items()]
    place = f"{pluralize(len(gpu_models), 'GPU')} ({', '.join(models)})"
    return ", ".join(filter(None, [f"computes on {place}", exchange]))


def describe_carrier(route: str) -> str:
    """How GPUs' tensors travel, such as "by NCCL", given the `route` of an exchange plan (empty for MPI)."""
    if not route.startswith("by "):
        return "through the host and MPI"
    backend = route.removeprefix("by ")
    if backend == "nccl" and torch.version.hip:  # torch gives AMD's library the name of NVIDIA's
        return "by RCCL"
    return f"by {backend.upper()}" if backend.endswith("ccl") else route
