"""Notices if two jobs write checkpoints to the same folder, such as one that was both requeued and started again."""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from nnlo.logs import LOG

_LOCK_FILE = "lock"


@contextmanager
def lock_folder(base: Path | None) -> Iterator[None]:
    """Lock the folder `base`, if one is given, and warn if another job has locked it.

    A lock ends with its process. File systems without locks are left alone.
    """
    with ExitStack() as stack:
        if base is not None:
            with suppress(OSError):
                file = stack.enter_context(open(base / _LOCK_FILE, "w"))
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    LOG.warning("--checkpoint %s: another job is writing there too: end one of them", base)
        yield
