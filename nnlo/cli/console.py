"""Standard output and error streams whose writes never fail.

A training goes on if its messages fill a disk, or if nobody reads them any more, as after `| head`. Characters that
the encoding of a stream lacks are escaped.
"""

from __future__ import annotations

import errno
import sys
from io import BufferedWriter, FileIO, TextIOWrapper
from typing import Any, TextIO

from nnlo.logs import LOG


class SafeStream(FileIO):
    """The file behind a standard stream. What cannot be written is dropped; for standard output, a warning says so."""

    warned = False

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if self.fileno() == 1 and error.errno != errno.EPIPE and not self.warned:
                self.warned = True
                LOG.warning("standard output cannot be written (%s): some of it is missing", error.strerror)
            return len(data)


def _safe_stream(stream: TextIO) -> TextIO:
    """The same stream, whose writes do not fail."""
    buffer = BufferedWriter(SafeStream(stream.fileno(), "w", closefd=False))
    return TextIOWrapper(buffer, stream.encoding, "backslashreplace", line_buffering=bool(stream.line_buffering))


def protect_streams() -> None:
    """Keep write errors of the standard streams from ending the program, unless the streams have been replaced."""
    if sys.stdout is sys.__stdout__ and sys.stdout is not None:
        sys.stdout = _safe_stream(sys.stdout)
    if sys.stderr is sys.__stderr__ and sys.stderr is not None:
        sys.stderr = _safe_stream(sys.stderr)
