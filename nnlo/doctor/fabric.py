"""Checks of what an RDMA adapter affects: MPI's thread level, and whether a rank may fork, as for loader processes.

The variables for forks are those of fi_cxi(7), fi_efa(7) and ibv_fork_init(3). nnlo sets none of them, since a child
that touches the protected memory crashes.
"""

from __future__ import annotations

import os
import platform
import re

from nnlo.comm.fabrics import find_fabrics
from nnlo.doctor.verdict import OK, WARN, Verdict

_VARIABLES = {
    "Slingshot": ("CXI_FORK_SAFE", "CXI_FORK_SAFE_HP"),
    "EFA": ("FI_EFA_FORK_SAFE",),
    "InfiniBand or RoCE": ("RDMAV_FORK_SAFE",),
}
#: From this version on, Linux tells rdma-core that a fork copies registered memory. Slingshot does not use rdma-core.
_SAFE_KERNEL = (5, 13)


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
    missing = " ".join(f"{name}=1" for fabric in fabrics for name in _VARIABLES[fabric] if not _is_set(name))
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
