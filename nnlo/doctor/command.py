"""nnlo doctor: checks this machine, or all ranks of the job if a launcher started it."""

from __future__ import annotations

import glob
import json
import os
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from nnlo.cli.command import Command, run
from nnlo.doctor.run import CheckRunner
from nnlo.doctor.verdict import exit_code, format_verdicts, verdicts_to_json
from nnlo.errors import OptionsError
from nnlo.options import MOST_SECONDS, Options, build_options, option, split_paths
from nnlo.runtime.launcher import launched_rank
from nnlo.version import __version__

PROG = "nnlo doctor"
DESCRIPTION = "Check whether MPI, cores, GPUs, network and disks are ready for training: mpirun -np 4 nnlo doctor"
#: The seconds by which a hanging rank that prints nothing is killed later, so that the printing rank can finish first.
TIME_TO_PRINT = 5.0

#: The process of `CrashGuard`. Each message follows its length, in 8 bytes, and replaces the previous message. The end
#: of the input means that the sender has ended.
_GUARD_PROGRAM = """
import os, select, shutil, signal, sys
parent = int(sys.argv[1])
message = b""
pipe = sys.stdin.fileno()
while True:
    hung = not select.select([pipe], [], [], float(sys.argv[2]) if message else None)[0]
    head = b"" if hung else os.read(pipe, 8)
    if not head:
        break
    left = int.from_bytes(head, "little")
    message = b""
    while len(message) < left:
        message += os.read(pipe, left - len(message))
for folder in sys.argv[4:]:
    shutil.rmtree(folder, ignore_errors=True)
if sys.argv[3] == "prints":
    os.write(1, message)
if hung:
    os.kill(parent, signal.SIGKILL)
"""


@dataclass(frozen=True, kw_only=True)
class DoctorOptions(Options):
    """Checks"""

    data: Path = option(
        Path("."),
        help="the training data: HDF5 files, a glob, a file list, or the folder that will contain them",
        several=True,
    )
    output: Path = option(Path("."), help="the folder for the output of runs", metavar="DIR")
    split_batches: bool = option(False, help="check for a training with this flag, in which rank 0 trains too")
    train: bool = option(
        False,
        help="also train a small CNN with split batches and with DDP, and compare their weights and speeds; takes "
        "about a minute, and implies --split-batches",
    )
    timeout: float = option(
        60.0,
        help="seconds to wait for MPI to start, for ranks to answer and for each training",
        metavar="S",
        above=0,
        at_most=MOST_SECONDS,
    )
    json: bool = option(False, help="print a JSON document instead of lines of text")

    def check(self) -> None:
        names = [str(self.data)] if os.path.exists(self.data) else split_paths(str(self.data))
        if not all(os.path.exists(name) or glob.glob(name, recursive=True) for name in names):
            raise OptionsError(f"--data {self.data}: no such file: name an HDF5 file, a list of files or a folder")


def command() -> Command:
    return Command(PROG, DESCRIPTION, [DoctorOptions], version=__version__)


def _format_report(checks: CheckRunner, as_json: bool) -> str:
    if not as_json:
        return format_verdicts(checks.verdicts)
    about = {"version": __version__, "ranks": checks.ranks, "hosts": checks.hosts}
    return json.dumps(verdicts_to_json(checks.verdicts, about), indent=1)


def run_doctor(argv: Sequence[str] | None) -> int:
    """Run the checks and return the exit code.

    Only the launcher's rank 0 prints, even if MPI gives each process a job of its own. All others return 0, because
    launchers end a job as soon as one of its processes exits with another code.
    """
    options = build_options(DoctorOptions, command().parse(argv))
    folder = None
    if options.train:  # each rank names its own folder, since hosts may share no disk
        try:
            parent = Path(tempfile.gettempdir())
        except FileNotFoundError:  # no folder is writable, which the training then reports on all ranks
            parent = Path.cwd()
        folder = parent / f"nnlo-doctor-{uuid.uuid4().hex}"
    checks = CheckRunner(options.data, options.output, options.split_batches or options.train, folder, options.timeout)
    is_first = launched_rank() == 0
    with CrashGuard(options.timeout, prints=is_first, folder=folder) as guard:
        checks.run(lambda: guard.set_message(_format_report(checks, options.json) + "\n"))
    if not is_first:
        return 0
    print(_format_report(checks, options.json), flush=True)
    return exit_code(checks.verdicts)


def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, lambda: run_doctor(argv))


class CrashGuard:
    """A context in which the last message is printed even if this process ends or hangs.

    MPI may end the process or hang while it starts, in C code, where Python cannot intervene. A second process then
    prints the message. The second process also removes the temporary files, however the doctor has ended.

    Args:
        timeout: Seconds after a message until the process counts as hanging and is killed.
        prints: Whether to print the message. If not, the process is killed TIME_TO_PRINT later.
        folder: A temporary folder to remove in the end, if it exists by then.
    """

    def __init__(self, timeout: float, prints: bool = True, folder: Path | None = None) -> None:
        self._timeout = timeout if prints else timeout + TIME_TO_PRINT
        self._prints = prints
        self._folders = [str(folder)] if folder else []

    def __enter__(self) -> CrashGuard:
        arguments = (str(os.getpid()), str(self._timeout), "prints" if self._prints else "silent")
        command = [sys.executable, "-I", "-S", "-c", _GUARD_PROGRAM, *arguments, *self._folders]
        # In a session of its own, or the launcher would end it together with this process.
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, start_new_session=True)
        return self

    def set_message(self, message: str) -> None:
        """Replace the message; with an empty one, nothing is printed and this process may take any time."""
        assert self._process.stdin is not None
        data = message.encode()
        self._process.stdin.write(len(data).to_bytes(8, "little") + data)

    def __exit__(self, *_: object) -> None:
        assert self._process.stdin is not None
        self.set_message("")
        self._process.stdin.close()
        self._process.wait()
