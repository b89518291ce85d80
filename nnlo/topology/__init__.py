"""The roles, blocks and graphs of the ranks of a job: integers only, so all of it can be tested without MPI."""

from nnlo.topology.blocks import Blocks
from nnlo.topology.tree import Node, Role, Topology

__all__ = ["Blocks", "Node", "Role", "Topology"]
