"""Searches the text of the user's scripts, so that a provision which harms other scripts is made only where needed."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


def is_mentioned(pattern: str, modules: Iterable[str] = ()) -> bool:
    """Whether a regular expression matches the command line, a Python file in it, the main module or `modules`."""
    files = [getattr(sys.modules.get(name), "__file__", None) for name in ("__main__", *modules)]
    texts = list(sys.orig_argv)
    for file in {*sys.orig_argv, *filter(None, files)}:
        if file.endswith(".py"):
            with suppress(OSError):
                texts.append(Path(file).read_text(errors="replace"))
    return any(re.search(pattern, text) for text in texts)
