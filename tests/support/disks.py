"""A disk that is nearly full."""

from __future__ import annotations

import resource
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock


@contextmanager
def small_files(size: int) -> Iterator[None]:
    """No file grows beyond `size` bytes.

    Modules imported meanwhile are not compiled to files: Python 3.11 keeps those that were cut short, and every later
    process fails on them (python/cpython#126606).
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    with mock.patch.object(sys, "dont_write_bytecode", True):
        resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard))
        try:
            yield
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
