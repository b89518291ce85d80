"""`MPIManager`, which gives each rank its role, as the master or a worker, and runs the training."""

from nnlo.manager.manager import MPIManager

__all__ = ["MPIManager"]
