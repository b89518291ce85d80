"""Text for a terminal or a file system whose encoding lacks some of its characters."""

from __future__ import annotations

import codecs
import os

#: The `errors` of an encoder that never fails. The bytes of a file name pass as they are, and É becomes \xc9.
ESCAPE = "nnlo.escape"


def _escape(error: UnicodeError) -> tuple[str | bytes, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    character = error.object[error.start]
    try:
        return character.encode("ascii", "surrogateescape"), error.start + 1
    except UnicodeEncodeError:
        return character.encode("ascii", "backslashreplace").decode(), error.start + 1


codecs.register_error(ESCAPE, _escape)


def as_file_name(name: str) -> str:
    """The name in a form that the file system accepts.

    If the locale cannot encode the name, it is stored in UTF-8. So it is the same file as under a UTF-8 locale.
    """
    try:
        os.fsencode(name)
    except UnicodeEncodeError:
        return os.fsdecode(name.encode(errors=ESCAPE))
    return name


def as_readable(name: str) -> str:
    """The text of a name from the file system or the command line, whose bytes the locale may not have decoded."""
    return name.encode(errors=ESCAPE).decode(errors="replace")
