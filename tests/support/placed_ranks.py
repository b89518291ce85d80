"""Ranks of one machine that nnlo takes for those of several hosts."""

from __future__ import annotations


def place(comm, hosts):
    """A communicator of the same ranks, of which those with the same entry in `hosts` share memory."""
    from mpi4py import MPI

    class Placed(MPI.Intracomm):
        def Split_type(self, split_type):
            return self.Split(hosts[self.rank], self.rank)

    return Placed(comm)


async def finish(transport, *sources):
    while sources := [source for source in sources if not source.ready]:
        await transport.wait(sources)
