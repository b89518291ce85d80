"""Tells the ranks of a job where to meet if accelerate starts torch.distributed by itself.

accelerate does that when it finds a launcher's variables and is told to use the CPU, as by transformers'
`TrainingArguments(use_cpu=True)`. It takes rank and size from the launcher, but fails without `MASTER_ADDR`.
"""

from __future__ import annotations

import os
import sys
from importlib.util import find_spec

from nnlo.runtime.launcher import launched_size
from nnlo.text.scripts import is_mentioned

#: The variables in which the mpirun of MPICH and that of Open MPI state the job's ranks on this host.
_LOCAL_SIZES = ("MPI_LOCALNRANKS", "OMPI_COMM_WORLD_LOCAL_SIZE")
_PACKAGES = ("accelerate", "transformers")
#: Below the ports that Linux gives to outgoing connections, and below torch's default, 29500.
_PORTS = range(20000, 29400)


def offer_torch_address() -> None:
    """Set `MASTER_ADDR` and `MASTER_PORT` for a job on one host, if accelerate may need them and they are not set.

    Other scripts must not get them: they may take the variables for a sign of torchrun, or have defaults of their own.
    It runs before MPI starts, so the ranks cannot ask each other. On several hosts they do not know that of rank 0.
    """
    size = launched_size()
    is_on_one_host = any(os.environ.get(name) == str(size) for name in _LOCAL_SIZES)
    if size == 1 or not is_on_one_host or "MASTER_ADDR" in os.environ or find_spec("accelerate") is None:
        return
    if not any(name in sys.modules or is_mentioned(rf"(from |import [\w., ]*)\b{name}\b") for name in _PACKAGES):
        return
    from nnlo.runtime.mpi_library import find_launcher_processes  # only now, since it imports psutil

    pid = next(iter(find_launcher_processes()), None)
    if pid is not None:
        # The launcher's process id is the same for all ranks of this job, and differs from that of any other job.
        os.environ["MASTER_ADDR"] = "127.0.0.1"
        os.environ.setdefault("MASTER_PORT", str(_PORTS[pid % len(_PORTS)]))
