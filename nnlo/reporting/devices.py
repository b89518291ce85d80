"""The line at the start of a run that says what it computes on, and what carries its gradients."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch

from nnlo.text.formatting import pluralize


def describe_computing(gpu_models: Sequence[str], exchange: str = "") -> str:
    """For example "computes on 8 GPUs (NVIDIA A100), gradients by NCCL".

    Args:
        gpu_models: The model of each GPU that is in use.
        exchange: What travels between the ranks, and how; empty if nothing does.
    """
    place = "the CPU"
    if gpu_models:
        counts = Counter(gpu_models)
        models = [model if len(counts) == 1 else f"{count} x {model}" for model, count in counts.items()]
        place = f"{pluralize(len(gpu_models), 'GPU')} ({', '.join(models)})"
    return ", ".join(filter(None, [f"computes on {place}", exchange]))


def describe_carrier(route: str, uses_gpus: bool) -> str:
    """How tensors travel, such as "by NCCL", given the `route` of an exchange plan; that is empty for MPI."""
    if not route.startswith("by "):
        return "through the host and MPI" if uses_gpus else "by MPI"
    backend = route.removeprefix("by ")
    if backend == "nccl" and torch.version.hip:  # torch gives AMD's library the name of NVIDIA's
        return "by RCCL"
    return f"by {backend.upper()}" if backend.endswith("ccl") else route
