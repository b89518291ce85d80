"""The command line of `nnlo check`."""

from __future__ import annotations

import os
import shutil
import sysconfig
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NoReturn

from nnlo.cli.command import Command, run
from nnlo.errors import OptionsError
from nnlo.options import MOST_SECONDS, Options, build_options, option
from nnlo.runtime.launcher import is_launched
from nnlo.version import __version__

PROG = "nnlo check"
_EXAMPLE = f"mpirun -np 3 {PROG} train.py --lr 0.1"
_DESCRIPTION = (
    "Tell whether a script with split batches trains the same on several ranks as in one process. Start it as you "
    f"would start the training, with '{PROG}' in the place of 'python': {_EXAMPLE}. SCRIPT is a Python file, "
    "-m MODULE or TrainingDriver. It runs in one process and then on all ranks, each time for a few steps, in float64 "
    "and with unequal parts. Dropout and each sample's noise are taken out, but not draws for the whole batch. If the "
    "gradients differ, the answer names the place, and the cure or what was ruled out."
)
_NOTES = (
    "Exit codes: 0 the same, 1 differs, 2 wrong use, 3 cannot tell. nnlo restores and writes no file, but the script's "
    "own files are still written, and their weights are not trained ones: give it a spare folder if it saves within "
    "its first steps. The script's standard output is hidden."
)


@dataclass(frozen=True, kw_only=True)
class CheckOptions(Options):
    """Options, which go before the script"""

    steps: int = option(3, help="steps of each optimizer to compare", metavar="N", at_least=1)
    timeout: float = option(
        600.0,
        help="seconds to wait for a step; the first includes the start of the script",
        metavar="S",
        above=0,
        at_most=MOST_SECONDS,
    )


def command() -> Command:
    command_line = Command(PROG, _DESCRIPTION, [CheckOptions], version=__version__, notes=_NOTES)
    command_line.parser.usage = f"{PROG} [options] SCRIPT [ARGUMENT ...]"
    return command_line


def parse(words: Sequence[str]) -> tuple[CheckOptions, list[str]]:
    """Split the command line into the check's options and the script with its arguments. Raises OptionsError."""
    count = 0
    while count < len(words) and words[count].startswith("-") and words[count] not in ("-m", "--"):
        count += 1 if "=" in words[count] else 2
    options = build_options(CheckOptions, command().parse(words[:count]))
    script = list(words[count:])
    if script[:1] == ["--"]:
        del script[0]
    if script and os.path.basename(script[0]).rstrip("0123456789.") == "python":
        del script[0]
    if script in ([], ["-m"]):
        raise OptionsError(f"give the script, as in: {_EXAMPLE}")
    if script[0] != "-m" and not os.path.isfile(script[0]):
        installed = shutil.which(script[0]) or shutil.which(script[0], path=sysconfig.get_path("scripts"))
        if installed is None:
            raise OptionsError(f"{script[0]}: no such file: give a Python file, -m MODULE or TrainingDriver")
        script[0] = installed
    return options, script


def check(words: Sequence[str]) -> NoReturn:
    """Run `nnlo check` with these command-line words, and exit the process. Raises OptionsError on wrong use."""
    options, script = parse(words)
    if not is_launched():
        raise OptionsError(f"there are no ranks to compare one process with: start several, as in: {_EXAMPLE}")
    from nnlo.check.job import CheckJob  # only now, so that the help does not wait for torch

    CheckJob(script, options.steps, options.timeout).run()


def main(words: Sequence[str]) -> NoReturn:
    run(PROG, lambda: check(words))
