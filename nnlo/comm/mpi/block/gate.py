"""A barrier that a rank may give up. It stands before MPI's collectives, which cannot be given up.

A rank passes in two votes. It may give up during the first, which takes until all ranks have come. The second tells
whether one has, so that all ranks pass or none does. A rank that will not come again votes to shut the gate.
"""

from __future__ import annotations

import numpy as np

from nnlo.comm.mpi.lifecycle import MPI


class Gate:
    """The votes of the ranks of `comm`, all of which create the gate together.

    Attributes:
        comm: A duplicate of the communicator, which is free for other use once the gate is shut.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self.comm = comm.Dup()
        self._request = MPI.Request()
        self._shuts = np.zeros(1, np.int64)

    def vote(self, shuts: bool) -> None:
        """Begin the next vote, after the last is complete."""
        self._shuts[0] = shuts
        self._request = self.comm.Iallreduce(MPI.IN_PLACE, self._shuts, MPI.MAX)

    def has_all_votes(self) -> bool:
        return bool(self._request.Test())

    @property
    def is_shut(self) -> bool:
        """Whether the last vote is complete, and has shut the gate."""
        return not self._request and bool(self._shuts[0])

    def try_to_shut(self) -> bool:
        """Take the next step towards shutting the gate, without waiting; returns whether it is shut."""
        if self.has_all_votes() and not self.is_shut:
            self.vote(shuts=True)
        return self.is_shut
