"""Prints the findings even if MPI ends this process or hangs.

MPI may do either while it starts, in C code, where Python cannot intervene. A second process does the printing then.
That process also removes the temporary files, however this one has ended.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from types import TracebackType

#: A hanging process that does not print is killed this many seconds later, so that the one that prints can do so first.
TIME_TO_PRINT = 5.0

#: The second process. Each message follows its length, in 8 bytes, and replaces the one before; the end of the input
#: means that the sender has ended.
PROGRAM = """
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


class CrashGuard:
    """A context in which the last message is printed even if this process ends or hangs.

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
        command = [sys.executable, "-I", "-S", "-c", PROGRAM, *arguments, *self._folders]
        # In a session of its own, or the launcher would end it together with this process.
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, start_new_session=True)
        return self

    def set_message(self, message: str) -> None:
        """Replace the message; with an empty one, nothing is printed and this process may take any time."""
        assert self._process.stdin is not None
        data = message.encode()
        self._process.stdin.write(len(data).to_bytes(8, "little") + data)

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        assert self._process.stdin is not None
        self.set_message("")
        self._process.stdin.close()
        self._process.wait()
