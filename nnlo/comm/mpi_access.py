"""Decides whether a second thread may call MPI while the user's code runs.

At the thread level "serialized", two calls of MPI must never overlap, and nothing shows when a call by the user's code
begins. So a second thread is safe only for as long as that code has no way to MPI. It gets one by importing mpi4py, or
from `trial.comm`. To see such an import, nnlo takes its own import of mpi4py out of `sys.modules` until then.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

#: The progress thread holds this lock while it calls MPI. A fork waits for it, so that the child finds it free.
PROGRESS_LOCK = threading.RLock()
os.register_at_fork(
    before=PROGRESS_LOCK.acquire, after_in_parent=PROGRESS_LOCK.release, after_in_child=PROGRESS_LOCK.release
)

_hidden_modules: dict[str, ModuleType] = {}


class _ImportWatch(MetaPathFinder, Loader):
    """Answers an import of mpi4py with the modules that nnlo has imported."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != "mpi4py" or not _hidden_modules:
            return None
        return ModuleSpec(name, self, origin=_hidden_modules[name].__file__)

    def exec_module(self, module: ModuleType) -> None:
        share_mpi()  # an import returns what it finds in sys.modules afterwards


def keep_mpi_private() -> None:
    """Note that only nnlo has imported mpi4py, and watch for another import."""
    _hidden_modules.update({name: sys.modules.pop(name) for name in ("mpi4py", "mpi4py.MPI")})
    sys.meta_path.insert(0, _ImportWatch())


def share_mpi() -> None:
    """Call this before the user's code gets a way to MPI. It waits until the progress thread has left MPI."""
    with PROGRESS_LOCK:
        sys.modules.update(_hidden_modules)
        _hidden_modules.clear()


def is_mpi_private() -> bool:
    """Whether nnlo has loaded MPI, and no other code has a way to it."""
    return bool(_hidden_modules)


def find_loaded_mpi() -> Any:
    """The module `mpi4py.MPI` if nnlo or other code has imported it; else None."""
    return sys.modules.get("mpi4py.MPI", _hidden_modules.get("mpi4py.MPI"))
