"""`MPIManager`, which gives each rank its role, as the master or a worker, and runs the training."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from nnlo.manager.manager import MPIManager

__all__ = ["MPIManager"]


def __getattr__(name: str) -> Any:
    # Imported on first use: `nnlo.checkpoint` and `nnlo.validation` use this package, and `manager` uses them.
    if name in __all__:
        return getattr(import_module("nnlo.manager.manager"), name)
    raise AttributeError(f"module 'nnlo.manager' has no attribute {name!r}")
