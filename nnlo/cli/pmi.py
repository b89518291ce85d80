"""`nnlo pmi`: names the plugin with which srun must start this environment's MPI library."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from typing import NoReturn

from nnlo.cli.command import Command
from nnlo.errors import MpiFault
from nnlo.runtime.mpi_library import MpiLibrary, choose_pmi, describe_missing_library
from nnlo.supervisor.slurm import find_default_pmi
from nnlo.version import __version__

DESCRIPTION = "Print the value for srun --mpi that fits your MPI library: the site's default, if that fits."


def command() -> Command:
    return Command("nnlo pmi", DESCRIPTION, [], version=__version__)


def print_pmi(words: Sequence[str]) -> NoReturn:
    """Print the plugin's name, and exit. Raises MpiFault if no MPI library can be loaded."""
    command().parse(words)
    # MPI is not started, since some libraries cannot start without a launcher.
    query = [sys.executable, "-m", "mpi4py", "--mpi-lib-version"]
    done = subprocess.run(query, capture_output=True, text=True, check=False)
    if done.returncode:
        errors = [line for line in done.stderr.splitlines() if "Error: " in line]
        reason = errors[-1] if errors else done.stderr.strip() or f"mpi4py has ended with exit code {done.returncode}"
        raise MpiFault(describe_missing_library(RuntimeError(reason)))
    print(choose_pmi(MpiLibrary(done.stdout), find_default_pmi()))
    sys.exit(0)  # a command that returns would tell `nnlo supervise` that the job is done
