"""Checks of the installed software: versions, GPU drivers, the MPI library, and its settings for RDMA adapters.

Drivers are read from the kernel's files, which show a driver even if torch cannot use it.

An RDMA adapter affects MPI's thread level, and whether a rank may fork, as a DataLoader does. The variables that make
forks safe are from fi_cxi(7), fi_efa(7) and ibv_fork_init(3). nnlo sets none of them, since a child that touches the
protected memory crashes.
"""

from __future__ import annotations

import importlib
import importlib.metadata
import os
import platform
import re
import shutil
from pathlib import Path

from nnlo.doctor.verdict import FAIL, OK, WARN, Verdict
from nnlo.errors import OptionsError, describe_error
from nnlo.runtime.launcher import detect_launcher, is_size_unknown
from nnlo.runtime.mpi_library import (
    MpiLibrary,
    check_launched_alone,
    find_fabrics,
    find_mpirun,
    installed_wheels,
    mpirun_family,
    reinstall_advice,
)

#: Packages that are imported as a check. Importing mpi4py would load MPI, which has a check of its own.
IMPORTED = ("torch", "numpy", "h5py")
PACKAGES = ("nnlo", *IMPORTED, "mpi4py")
_GPU_SUPPORT = "MPICH_GPU_SUPPORT_ENABLED"
_FORK_VARIABLES = {
    "Slingshot": ("CXI_FORK_SAFE", "CXI_FORK_SAFE_HP"),
    "EFA": ("FI_EFA_FORK_SAFE",),
    "InfiniBand or RoCE": ("RDMAV_FORK_SAFE",),
}
#: From this version on, Linux tells rdma-core that a fork copies registered memory. Slingshot does not use rdma-core.
_SAFE_KERNEL = (5, 13)
NVIDIA_VERSION = Path("/proc/driver/nvidia/version")
AMD_MODULE = Path("/sys/module/amdgpu")
#: ROCm computes through this device file. A container may have the file without the module's folder.
AMD_DEVICE = Path("/dev/kfd")


def check_versions() -> Verdict:
    """Whether all required packages are installed and can be imported."""
    errors = []
    for name in IMPORTED:
        try:
            importlib.import_module(name)
        except (ImportError, OSError) as error:
            errors.append(f"{name} cannot be imported ({describe_error(error)})")
    finding = ", ".join([f"Python {platform.python_version()}", *(f"{name} {_version_of(name)}" for name in PACKAGES)])
    missing = [name for name in PACKAGES if _version_of(name) == "missing"]
    if not errors and not missing:
        return Verdict("versions", OK, finding)
    fix = f"pip install {' '.join(missing)}" if missing else "install again what cannot be imported"
    if "nnlo" in missing:  # that name is another project's on the package index
        fix = "run pip install . in nnlo's source folder"
    return Verdict("versions", FAIL, "; ".join([finding, *errors]), fix)


def _version_of(name: str) -> str:
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return "missing"


def check_wheels() -> Verdict:
    """Whether there is more than one MPI wheel: they overwrite each other's mpirun.

    Processes that the other library's mpirun starts do not find each other: each believes that it is alone.
    """
    installed = installed_wheels()
    if len(installed) > 1:
        finding = f"{' and '.join(installed)} are in one environment"
        return Verdict("MPI wheels", FAIL, finding, reinstall_advice(installed))
    return Verdict("MPI wheels", OK, "".join(installed) or "none, so MPI comes from elsewhere")


def check_c_loops() -> Verdict:
    """Whether the C extension, which replaces some element-wise operations of torch, is compiled."""
    from nnlo.tensors.fused import LIBRARY, is_supported

    if LIBRARY is None and is_supported():
        slow = "not compiled, so --mode easgd, gem, sign and vote take longer with large models"
        return Verdict("C loops", WARN, slow, "install gcc, then nnlo again")
    return Verdict("C loops", OK, "compiled" if LIBRARY else "none for this processor: torch does their work")


def check_gpu_support(has_started: bool) -> list[Verdict]:
    """A verdict if Cray's MPICH is told to handle GPU memory, as at many sites; `has_started` is whether MPI has."""
    value = os.environ.get(_GPU_SUPPORT, "")
    if value in ("", "0"):
        return []
    setting = f"{_GPU_SUPPORT}={value}"
    risk = "Cray's MPICH aborts at its start unless mpi4py is linked to the GTL library"
    fix = f"export {_GPU_SUPPORT}=0 after loading the modules: nnlo gives MPI only host memory"
    if has_started:
        return [Verdict("Cray MPICH", OK, f"MPI starts with {setting}; if a job says that GTL is not linked, {fix}")]
    return [Verdict("Cray MPICH", WARN, f"with {setting}, {risk}", fix)]


def check_mpi(library: MpiLibrary, size: int) -> Verdict:
    """Whether all processes that were started form one MPI job; without a launcher, whether the mpirun in PATH fits."""
    if size == 1:
        try:
            check_launched_alone(library)
        except OptionsError as error:
            return mpi_load_failure(error)
    if started_by := detect_launcher():
        joined = f"{size}" if is_size_unknown() else f"{size} of the {started_by.size}"
        return Verdict("MPI", OK, f"{library} joins {joined} processes that {started_by.name} started")
    mpirun = shutil.which("mpirun")
    family = mpirun_family(Path(mpirun)) if mpirun else None
    if family in (None, library.family):
        return Verdict("MPI", OK, f"{library}, in one process; mpirun -np 4 nnlo doctor looks at a job")
    fix = f"start ranks with {find_mpirun(library) or f'the mpirun of {library.name}'}"
    return Verdict("MPI", WARN, f"{library}, and the mpirun at hand, {mpirun}, is {family}'s", fix)


def mpi_load_failure(error: OptionsError | ImportError) -> Verdict:
    """The verdict for an error when MPI is loaded; in an OptionsError, the fix follows the first colon."""
    if isinstance(error, ImportError):
        return Verdict("MPI", FAIL, f"cannot be looked at ({describe_error(error)})", "install what it names first")
    finding, _, fix = str(error).partition(": ")
    return Verdict("MPI", FAIL, finding, fix)


def check_thread_level(level: str) -> Verdict:
    """Whether the `level` that MPI has granted lets a second thread move sums during the backward pass."""
    if level == "multiple":
        return Verdict("thread level", OK, "multiple, so sums between hosts travel during the backward pass")
    finding = f"{level}, so sums between hosts travel after the backward pass"
    choice = "set MPI4PY_RC_THREAD_LEVEL=multiple for all ranks"
    if not find_fabrics():
        return Verdict("thread level", WARN, finding, f"{choice}, with an MPI library that supports it")
    trial = "keep it if the doctor's network is as fast as before and a short training is faster"
    return Verdict("thread level", OK, f"{finding}; to overlap the two on this fabric, {choice}, and {trial}")


def check_forks() -> Verdict:
    """Whether this process has the fork protection that the fabrics of its host need."""
    fabrics = find_fabrics()
    if not fabrics:
        return Verdict("forks", OK, "no Slingshot, InfiniBand or EFA adapter: they need no protection")
    found = ", ".join(fabrics)
    missing = " ".join(f"{name}=1" for fabric in fabrics for name in _FORK_VARIABLES[fabric] if not _is_set(name))
    if not missing:
        return Verdict("forks", OK, f"{found}, with fork protection")
    kernel = tuple(map(int, re.findall(r"\d+", platform.release())[:2]))
    if kernel >= _SAFE_KERNEL and "Slingshot" not in fabrics:
        return Verdict("forks", OK, f"{found}, which this kernel protects; rdma-core before version 35 needs {missing}")
    finding = f"{found} without fork protection, so loader processes may corrupt transfers or end the job"
    return Verdict("forks", WARN, finding, f"set {missing} for all ranks")


def _is_set(name: str) -> bool:
    """Whether the environment has the variable, or another variable with the same effect."""
    if name == "FI_EFA_FORK_SAFE":  # the others count with any value
        return os.environ.get(name, "").lower() in ("1", "on", "true", "yes") or _is_set("RDMAV_FORK_SAFE")
    return name in os.environ or (name == "RDMAV_FORK_SAFE" and "IBV_FORK_SAFE" in os.environ)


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
    import torch.cuda.nccl  # only now: the doctor has to start without torch
    import torch.distributed as dist

    drivers = [f"{vendor} driver {version}" for vendor, version in find_drivers().items()] or ["no GPU driver"]
    toolkit = f"CUDA {torch.version.cuda}" if torch.version.cuda else "no CUDA or ROCm"
    if torch.version.hip:
        toolkit = f"ROCm {torch.version.hip}"
    nccl = "no NCCL"
    if dist.is_available() and dist.is_nccl_available():
        version = ".".join(map(str, torch.cuda.nccl.version()))  # type: ignore[no-untyped-call]
        nccl = f"RCCL {version}" if torch.version.hip else f"NCCL {version}"
    return Verdict("libraries", OK, ", ".join([*drivers, toolkit, nccl, mpi.name]))
