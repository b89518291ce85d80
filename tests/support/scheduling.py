"""How pytest-xdist deals the tests to its processes.

Tests that launch ranks often wait, for a start or for a timeout. So one process runs them while the others compute.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress

from xdist.scheduler import LoadScopeScheduling
from xdist.workermanage import WorkerController

LAUNCHING = "tests/mpi/"
#: The job that a test of bodies belongs to, in its name: tests/mpi/bodies_votes.py::test[mpich-3-body_...]
JOB = re.compile(r"\[(\w+-\d+)-body_")
_NICENESS = os.getpriority(os.PRIO_PROCESS, 0)


def set_priority(nodeid: str) -> None:
    """Let tests that compute yield to ranks: while one rank waits for a core, the others spend theirs on polling."""
    launches = nodeid.startswith(LAUNCHING) or JOB.search(nodeid)
    with suppress(PermissionError):  # only root may raise a priority again
        os.setpriority(os.PRIO_PROCESS, 0, _NICENESS + (0 if launches else 10))


class Scheduling(LoadScopeScheduling):
    """Tests that share work stay in one process: those of a file, and the bodies of one job."""

    def _split_scope(self, nodeid: str) -> str:
        if job := JOB.search(nodeid):
            return LAUNCHING + job[1]
        if nodeid.startswith("tests/conformance/"):  # too long for one process
            return nodeid.partition("[")[0]
        return nodeid.partition("::")[0]

    def _assign_work_unit(self, node: WorkerController) -> None:
        """A process that has begun with tests/mpi runs nothing else: the docs' examples register modes in it."""
        launching = [scope for scope in self.workqueue if scope.startswith(LAUNCHING)]
        computing = [scope for scope in self.workqueue if not scope.startswith(LAUNCHING)]
        if any(scope.startswith(LAUNCHING) for scope in self.assigned_work[node]):
            scopes = launching
        elif node is self.nodes[0] and len(self.nodes) > 1:
            scopes = launching + computing
        else:
            scopes = computing + launching
        if scopes:
            self.workqueue.move_to_end(scopes[0], last=False)
            super()._assign_work_unit(node)
        else:
            node.shutdown()
