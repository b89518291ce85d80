"""The error for a device whose memory is full. It stands apart from `nnlo.errors`, which imports no torch."""

from __future__ import annotations

import torch

from nnlo.errors import OptionsError, describe_with_location


class OutOfDeviceMemory(OptionsError, torch.OutOfMemoryError):
    """A batch does not fit into the device's memory. Scripts may catch it as torch's error. Drivers exit with 2."""

    @classmethod
    def in_step(cls, error: torch.OutOfMemoryError) -> OutOfDeviceMemory:
        """Return the error for a step of training that has raised `error`."""
        fix = "to compute each batch in smaller pieces, give or lower --micro-batch (micro_batch)"
        return cls(f"the step has run out of device memory: {fix} ({describe_with_location(error)})")


def lacks_memory(error: BaseException) -> bool:
    """Whether an allocation has failed, on a device or on the host, for which torch has no class of its own."""
    is_of_host = isinstance(error, MemoryError) or "DefaultCPUAllocator" in str(error)
    return is_of_host or find_out_of_memory(error) is not None


def find_out_of_memory(error: BaseException | None) -> BaseException | None:
    """The innermost `OutOfMemoryError` among `error` and its causes, which is torch's own; None if there is none."""
    found = None
    while error is not None:
        if isinstance(error, torch.OutOfMemoryError):
            found = error
        error = error.__cause__
    return found
