"""Whether the loops in C can be compiled here."""

from __future__ import annotations

import os
import shutil
import sysconfig


def has_compiler() -> bool:
    """Whether there is the C compiler that pip uses."""
    command = os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc"
    return shutil.which(command.split()[0]) is not None
