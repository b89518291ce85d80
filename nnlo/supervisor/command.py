"""The command line of `nnlo supervise`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import NoReturn

from nnlo.cli.command import Command, run
from nnlo.errors import OptionsError
from nnlo.options import build_options
from nnlo.runtime.launcher import check_single_process
from nnlo.supervisor.restarts import PROG, SuperviseOptions, Supervisor
from nnlo.version import __version__

DESCRIPTION = "Run a job, and start it again from its last checkpoint when a rank or a host fails."
_EXAMPLE = f"{PROG} --checkpoint cp -- mpirun -np 3 TrainingDriver --checkpoint cp --restore auto"
_NOTES = (
    f"The job's command follows --, as in: {_EXAMPLE}. With --hosts or in a Slurm allocation, {{hostfile}}, {{hosts}}, "
    "{nodes} and {ranks} in it stand for the hosts that answer: a file, their names, their number and their ranks."
)


def command() -> Command:
    return Command(PROG, DESCRIPTION, [SuperviseOptions], version=__version__, notes=_NOTES)


def supervise(argv: Sequence[str]) -> int:
    """Run the command after `--` until its training has ended; returns the exit code."""
    words = list(argv)
    if "--" not in words:
        if {"-h", "--help", "--version"}.isdisjoint(words):
            raise OptionsError(f"give the job's command after --, as in: {_EXAMPLE}")
        words.append("--")
    split = words.index("--")
    options = build_options(SuperviseOptions, command().parse(words[:split]))
    if options.checkpoint is None:
        raise OptionsError("give --checkpoint before --, with the same folder as the job has")
    if split == len(words) - 1:
        raise OptionsError(f"give the job's command after --, as in: {_EXAMPLE}")
    check_single_process()
    return Supervisor(options, options.checkpoint, words[split + 1 :]).run()


def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, lambda: supervise(sys.argv[1:] if argv is None else argv))
