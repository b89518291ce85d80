"""Tells the ranks of a job where to meet if accelerate starts torch.distributed by itself.

accelerate does that when it finds a launcher's variables and is told to use the CPU, as by transformers'
`TrainingArguments(use_cpu=True)`. It takes rank and size from the launcher, but fails without `MASTER_ADDR`.

The variable has to be there before such a call, of which nnlo sees nothing. Yet other scripts must not get it: they
may take it for a sign of torchrun, and then leave out their own set-up. So nnlo goes by the script's import statements.

The address is set only if `transformers` or `accelerate` is imported already, or if the script or a model file on the
command line imports it. nnlo's own groups use neither `MASTER_ADDR` nor `MASTER_PORT`.
"""

from __future__ import annotations

import ast
import os
import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path

from nnlo.runtime.launcher import is_size_unknown, launched_size

#: The variables in which the mpirun of MPICH and that of Open MPI state the job's ranks on this host.
_LOCAL_SIZES = ("MPI_LOCALNRANKS", "OMPI_COMM_WORLD_LOCAL_SIZE")
_PACKAGES = {"accelerate", "transformers"}
#: Below the ports that Linux gives to outgoing connections, and below torch's default, 29500.
_PORTS = range(20000, 29400)


def offer_torch_address() -> None:
    """Set `MASTER_ADDR` and `MASTER_PORT` for a job on one host, if accelerate may need them and they are not set.

    It runs before MPI starts, so the ranks cannot ask each other. On several hosts they do not know that of rank 0.
    """
    size = launched_size()
    is_on_one_host = not is_size_unknown() and any(os.environ.get(name) == str(size) for name in _LOCAL_SIZES)
    if size == 1 or not is_on_one_host or "MASTER_ADDR" in os.environ or find_spec("accelerate") is None:
        return
    if _PACKAGES.isdisjoint(sys.modules) and _PACKAGES.isdisjoint(_list_imported_packages()):
        return
    from nnlo.runtime.mpi_library import find_launcher_processes  # only now, since it imports psutil

    pid = next(iter(find_launcher_processes()), None)
    if pid is not None:
        # The launcher's process id is the same for all ranks of this job, and differs from that of any other job.
        os.environ["MASTER_ADDR"] = "127.0.0.1"
        os.environ.setdefault("MASTER_PORT", str(_PORTS[pid % len(_PORTS)]))


def _list_imported_packages() -> Iterator[str]:
    """The top-level packages in the import statements of the script, and of the Python files on the command line."""
    for source in _read_sources():
        try:
            with warnings.catch_warnings(action="ignore"):  # Python has warned of its invalid escapes already
                tree = ast.parse(source)
        except (SyntaxError, ValueError):
            continue
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                yield from (alias.name.partition(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                yield node.module.partition(".")[0]


def _read_sources() -> Iterator[str | bytes]:
    """The code of `python -c`, of the main module, and of each Python file on the command line."""
    for flags, code in pairwise(sys.orig_argv):
        if re.fullmatch(r"-[A-Za-z]*c", flags):
            yield code
    main_file = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    for file in {main_file, *sys.orig_argv}:
        if file.endswith(".py"):
            with suppress(OSError):
                yield Path(file).read_bytes()
