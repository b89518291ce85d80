"""Checks of the installed software: versions, MPI wheels, and whether the MPI library matches the launcher."""

from __future__ import annotations

import importlib
import importlib.metadata
import os
import platform
import shutil
from pathlib import Path

from nnlo.doctor.verdict import FAIL, OK, WARN, Verdict
from nnlo.errors import OptionsError, describe_error
from nnlo.runtime.launcher import detect_launcher, is_size_unknown
from nnlo.runtime.mpi_library import (
    MpiLibrary,
    check_launched_alone,
    find_mpirun,
    installed_wheels,
    mpirun_family,
    reinstall_advice,
)

#: Packages that are imported as a check. Importing mpi4py would load MPI, which has a check of its own.
IMPORTED = ("torch", "numpy", "h5py")
PACKAGES = ("nnlo", *IMPORTED, "mpi4py")
_GPU_SUPPORT = "MPICH_GPU_SUPPORT_ENABLED"


def check_versions() -> Verdict:
    """Whether all required packages are installed and can be imported."""
    errors = [error for name in IMPORTED if (error := _try_import(name))]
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


def _try_import(name: str) -> str:
    """The reason why a package cannot be imported; empty if it can."""
    try:
        importlib.import_module(name)
    except (ImportError, OSError) as error:
        return f"{name} cannot be imported ({describe_error(error)})"
    return ""


def check_wheels() -> Verdict:
    """Whether there is more than one MPI wheel: they overwrite each other's mpirun.

    Processes that the other library's mpirun starts do not find each other: each believes that it is alone.
    """
    installed = installed_wheels()
    if len(installed) > 1:
        return Verdict(
            "MPI wheels", FAIL, f"{' and '.join(installed)} are in one environment", reinstall_advice(installed)
        )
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
