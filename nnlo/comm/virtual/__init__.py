"""All ranks in one process, on a virtual clock."""

from nnlo.comm.virtual.world import VirtualWorld

__all__ = ["VirtualWorld"]
