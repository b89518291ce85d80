"""The GPU drivers of this host, and the versions of the libraries between them and a training.

The kernel's files show a driver even if torch cannot use it.
"""

from __future__ import annotations

import platform
import re
from pathlib import Path

from nnlo.doctor.verdict import OK, Verdict
from nnlo.runtime.mpi_library import MpiLibrary

NVIDIA_VERSION = Path("/proc/driver/nvidia/version")
AMD_MODULE = Path("/sys/module/amdgpu")
#: ROCm computes through this device file. A container may have the file without the module's folder.
AMD_DEVICE = Path("/dev/kfd")


def find_drivers() -> dict[str, str]:
    """The version of each GPU driver that this host has, by its vendor."""
    drivers = {}
    if NVIDIA_VERSION.exists():
        drivers["NVIDIA"] = _read_version(NVIDIA_VERSION) or "of an unknown version"
    if AMD_MODULE.exists() or AMD_DEVICE.exists():
        # The driver that comes with Linux has no version of its own.
        drivers["AMD"] = _read_version(AMD_MODULE / "version") or f"of Linux {platform.release()}"
    return drivers


def _read_version(file: Path) -> str:
    """The first version number in a file; empty if there is none, or the file cannot be read."""
    try:
        match = re.search(r"\d+(\.\d+)+", file.read_text())
    except OSError:
        return ""
    return match[0] if match else ""


def check_libraries(mpi: MpiLibrary) -> Verdict:
    """List the versions of the driver, of CUDA or ROCm, of NCCL and of MPI, for a bug report."""
    drivers = [f"{vendor} driver {version}" for vendor, version in find_drivers().items()]
    parts = [*(drivers or ["no GPU driver"]), _describe_toolkit(), _describe_nccl(), mpi.name]
    return Verdict("libraries", OK, ", ".join(parts))


def _describe_toolkit() -> str:
    import torch  # only now: the doctor has to start without torch

    if torch.version.hip:
        return f"ROCm {torch.version.hip}"
    return f"CUDA {torch.version.cuda}" if torch.version.cuda else "no CUDA or ROCm"


def _describe_nccl() -> str:
    import torch.cuda.nccl
    import torch.distributed as dist

    if not (dist.is_available() and dist.is_nccl_available()):
        return "no NCCL"
    version = ".".join(map(str, torch.cuda.nccl.version()))  # type: ignore[no-untyped-call]
    return f"RCCL {version}" if torch.version.hip else f"NCCL {version}"
