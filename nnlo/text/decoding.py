"""Text as people save and type it: files in UTF-8, and `~` and variables in paths."""

from __future__ import annotations

import os
import re
from pathlib import Path

from nnlo.errors import OptionsError
from nnlo.io_errors import retry_io

MIB = 1 << 20
#: The size limit of lists of files or hosts, graph files and Keras' JSON files, in bytes.
MAX_LIST_BYTES = 64 * MIB

_NOT_UTF8 = "not UTF-8 text (if it is a text file, save it as UTF-8)"
_VARIABLE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([^}$]*)\})", re.ASCII)


class TextError(OptionsError):
    """A file cannot be read or parsed. The message does not name the file: callers add it, with their flag.

    Args:
        fix: What to do; empty if the remedy is to give a file of the right kind, which only the caller can describe.
        line: Where it is wrong, starting at 1; None if that is not known.
        column: The column in that line, likewise.
    """

    def __init__(self, problem: str, fix: str = "", line: int | None = None, column: int | None = None) -> None:
        super().__init__(problem)
        self.fix = fix
        self.line = line
        self.column = column

    def describe(self, default_fix: str) -> str:
        """Return the position, the problem and the fix on one line; `default_fix` is for errors without their own."""
        position = f"line {self.line}, column {self.column}: " if self.line else ""
        return f"{position}{self}: {self.fix or default_fix}"


def read_text(path: str | Path, max_bytes: int) -> str:
    """Read a text file in UTF-8, with or without a byte-order mark.

    `path` may be a pipe. The text has no byte-order marks, and a line feed for every kind of line ending.

    Raises:
        TextError: If the file cannot be read, is too large or is not text in UTF-8.
        FileSystemError: After lasting I/O errors.
    """

    def read() -> bytes:
        with open(path, "rb") as file:
            return file.read(max_bytes + 1)

    try:
        data = retry_io(path, read)
    except OSError as error:
        raise TextError(error.strerror or str(error)) from error
    if len(data) > max_bytes:
        raise TextError(f"larger than the limit of {max_bytes // MIB} MiB")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise TextError(_NOT_UTF8) from None
    if "\0" in text:  # UTF-16 without a mark can be valid UTF-8
        raise TextError(_NOT_UTF8)
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    # Concatenated files have a mark at the start of each part, and `copy` on Windows appends Ctrl-Z.
    return text.replace("\n\ufeff", "\n").lstrip("\ufeff").removesuffix("\x1a")


def expand_path(path: str) -> str:
    """Replace `~`, `$NAME` and `${NAME}` as a shell does, unless a file has exactly this name.

    Raises OptionsError if a variable is unset or empty, and is not part of the name of an existing folder.
    """
    if "\0" in path:
        raise OptionsError(f"{path!r} is not a path: remove the null character")
    path = os.path.expanduser(path)
    if "$" not in path or os.path.lexists(path):
        return path

    def value_of(variable: re.Match[str]) -> str:
        name = variable[1] or variable[2]
        if value := os.environ.get(name):
            return value
        folder = path[: variable.end()] + path[variable.end() :].partition("/")[0]
        if os.path.isdir(folder):
            return variable[0]
        raise OptionsError(f"the variable ${name} in {path!r} is not set: export it, or write the path out")

    return _VARIABLE.sub(value_of, path)
