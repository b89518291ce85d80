"""The `nnlo` command, for everything that is not a driver."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import NoReturn

from nnlo.cli import pmi
from nnlo.cli.command import run
from nnlo.doctor import command as doctor
from nnlo.errors import OptionsError
from nnlo.runtime.launcher import launched_rank
from nnlo.supervisor import command as supervisor
from nnlo.version import __version__

PROG = "nnlo"


def _run_check(words: Sequence[str]) -> NoReturn:
    from nnlo.check import command

    command.main(words)


def _run_doctor(words: Sequence[str]) -> NoReturn:
    import nnlo.runtime.fast_import  # noqa: F401

    doctor.main(words)


def _run_landscape(words: Sequence[str]) -> NoReturn:
    import nnlo.runtime.fast_import  # noqa: F401  # only now: doctor and supervise have to start where torch does not
    from nnlo.cli import landscape

    landscape.main(words)


def _run_pmi(words: Sequence[str]) -> NoReturn:
    run(f"{PROG} pmi", lambda: pmi.print_pmi(words))


def _run_send(words: Sequence[str]) -> NoReturn:
    from nnlo.cli.send import send_rest

    run(f"{PROG} send", lambda: send_rest(words))


#: By name, the functions that run a subcommand: they take the words after its name, and exit with its code.
COMMANDS: dict[str, Callable[[Sequence[str]], NoReturn]] = {
    "check": _run_check,
    "doctor": _run_doctor,
    "landscape": _run_landscape,
    "supervise": supervisor.main,
    "send": _run_send,
    "pmi": _run_pmi,
}
USAGE = f"""usage: {PROG} COMMAND [options]

  check      Tell whether a script trains the same on several ranks as in one process: mpirun -np 3 nnlo check train.py
  doctor     {doctor.DESCRIPTION}
  landscape  Measure the shape of a minimum: the spectrum of the Hessian, sharpness, slices and trajectories.
  supervise  {supervisor.DESCRIPTION}
  send       Send a tracker what a job has left unsent.
  pmi        {pmi.DESCRIPTION}

These commands are typed without "{PROG}":

  TrainingDriver      Train a model, evaluate it, or predict with it.
  OptimizationDriver  Search hyperparameters, with several trainings at a time.
  ExperimentDriver    Run the trainings that one file describes, and compare them.
  PlotResults         Plot the results of such an experiment.
  PlotHistory         Plot the learning curves of runs, and write a report.
  GetData             Prepare a data set, such as mnist or cifar10.
  MPIGDriver          Train the calorimeter GAN with NNLO's command line.

Each command lists its options with --help."""
_GENERAL = {"-h": USAGE, "--help": USAGE, "--version": f"{PROG} {__version__}"}


def _print_general(words: Sequence[str]) -> None:
    """Print what an option of `nnlo` itself asks for. Raises OptionsError for anything else."""
    if not words or words[0] not in _GENERAL:
        unknown = f"unknown command {words[0]!r}: " if words else ""
        raise OptionsError(f"{unknown}give one of {', '.join(COMMANDS)} ({PROG} --help)")
    if launched_rank() == 0:
        print(_GENERAL[words[0]])


def main(argv: Sequence[str] | None = None) -> NoReturn:
    words = sys.argv[1:] if argv is None else argv
    if words and words[0] in COMMANDS:
        COMMANDS[words[0]](words[1:])
    run(PROG, lambda: _print_general(words))


if __name__ == "__main__":
    main()
