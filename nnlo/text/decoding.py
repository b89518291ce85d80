"""Text as people save and type it: the encodings of files, and `~` and variables in paths."""

from __future__ import annotations

import os
import re
from pathlib import Path

from nnlo.errors import OptionsError
from nnlo.io_errors import retry_io
from nnlo.text.encoding import as_file_name

MIB = 1 << 20
#: The size limit of file lists and graph files, in bytes.
MAX_LIST_BYTES = 64 * MIB

# UTF-32 comes first, because its little-endian mark begins with that of UTF-16.
_ENCODINGS = (
    (re.compile(rb"\xff\xfe\0\0|\0\0\xfe\xff"), "utf-32"),
    (re.compile(rb"\xff\xfe|\xfe\xff"), "utf-16"),
    (re.compile(rb"([\t-~]\0){2}"), "utf-16-le"),
    (re.compile(rb"(\0[\t-~]){2}"), "utf-16-be"),
)
#: From the code points that "surrogateescape" gives to bytes that are not UTF-8, to their Windows-1252 characters.
_WINDOWS_1252 = {0xDC00 + byte: bytes([byte]).decode("cp1252", "replace") for byte in range(128, 256)}
_VARIABLE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([^}$]*)\})", re.ASCII)


class TextError(OptionsError):
    """A file cannot be read or parsed. The message does not name the file: callers add it, with their flag.

    Args:
        problem: What is wrong.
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
    """Read a text file in UTF-8, UTF-16 or UTF-32. Bytes that are not valid UTF-8 are read as Windows-1252.

    Args:
        path: The file, or a pipe.
        max_bytes: The size limit.

    Returns:
        The text without byte-order marks, with a line feed for every kind of line ending.

    Raises:
        TextError: If the file cannot be read, is too large or is not text.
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
        text = _decode(data)
    except UnicodeDecodeError:
        raise TextError("not a text file") from None
    if "\0" in text:
        raise TextError("not a text file")
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    # Concatenated files have a mark at the start of each part, and `copy` on Windows appends Ctrl-Z.
    return text.replace("\n\ufeff", "\n").lstrip("\ufeff").removesuffix("\x1a")


def _decode(data: bytes) -> str:
    for start, encoding in _ENCODINGS:
        if start.match(data):
            return data.decode(encoding)
    try:
        return data.decode("utf-8")
    except UnicodeDecodeError:
        return data.decode("utf-8", "surrogateescape").translate(_WINDOWS_1252)


def expand_path(path: str) -> str:
    """Replace `~`, `$NAME` and `${NAME}` as a shell does, unless a file has exactly this name.

    Args:
        path: A path or glob as it was typed.

    Returns:
        The expanded path, in a form that the file system accepts.

    Raises:
        OptionsError: If a variable is unset or empty, and is not part of the name of an existing folder.
    """
    if "\0" in path:
        raise OptionsError(f"{path!r} is not a path: remove the null character")
    path = os.path.expanduser(as_file_name(path))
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
