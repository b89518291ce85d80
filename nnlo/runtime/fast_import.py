"""For the commands, which import this first: imports torch with the garbage collector off, and freezes its objects.

Importing torch creates 170,000 objects that are never freed. Python would search them for cycles during the import
(0.2 s of 1.8 s on one core), in each full collection during training (0.09 s) and when the process exits (0.4 s).

A script that imports a driver needs that last collection: it closes what its global variables hold, such as files that
are still to be written. The commands hold nothing of the kind, and do without it (`nnlo.cli.command.run`).
"""

from __future__ import annotations

import atexit
import gc
from contextlib import suppress

_was_enabled = gc.isenabled()
gc.disable()
try:
    with suppress(ImportError, OSError):  # code that needs torch reports what is wrong; `nnlo doctor` works without it
        import torch  # noqa: F401
finally:
    if _was_enabled:
        gc.enable()
gc.freeze()
atexit.register(gc.unfreeze)
