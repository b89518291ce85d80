"""Ranks of one machine that nnlo takes for those of several hosts."""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock


def place(comm, hosts):
    """A communicator of the same ranks, of which those with the same entry in `hosts` share memory."""
    from mpi4py import MPI

    class Placed(MPI.Intracomm):
        def Split_type(self, split_type):
            return self.Split(hosts[self.rank], self.rank)

    return Placed(comm)


@contextmanager
def count_sent():
    """Gives a list of the bytes of each segment that this rank sends."""
    from nnlo.comm.mpi.ring import Pipeline

    sizes = []
    send_and_receive = Pipeline._send_and_receive

    def counted(pipeline, tag, sent, *rest):
        sizes.append(len(sent))
        return send_and_receive(pipeline, tag, sent, *rest)

    with mock.patch.object(Pipeline, "_send_and_receive", counted):
        yield sizes


async def finish(transport, *sources):
    while sources := [source for source in sources if not source.ready]:
        await transport.wait(sources)
