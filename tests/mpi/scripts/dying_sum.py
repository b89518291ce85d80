"""Seven ranks on four hosts sum long vectors. The ranks that the arguments name die in turn, each within a sum."""

import os
import signal
import sys

import torch
from mpi4py import MPI

from nnlo.comm.mpi.world import MpiWorld
from nnlo.errors import PeerLost
from tests.support.placed_ranks import finish, place


def start_sums(group):
    vectors = [group.alloc(400_004).view(torch.float32).fill_(group.id) for _ in range(50)]
    return vectors, [group.all_reduce(vector) for vector in vectors]


async def main(world):
    group = await world.split(0)
    for victim in map(int, sys.argv[1:]):
        if group.id == victim:
            sums = [group.all_reduce(torch.ones(100_001)) for _ in range(30)]
            await finish(group, sums[0])
            os.kill(os.getpid(), signal.SIGKILL)
        try:
            await finish(group, *start_sums(group)[1])
        except PeerLost as lost:
            assert lost.peer == victim
            await world.all_gather_bytes(b"")  # all have stopped, as rank 0 makes sure in a training
            group = await group.shrink(tuple(peer for peer in group.peers if peer != victim))
    vectors, sums = start_sums(group)
    await finish(group, *sums)
    os.write(1, f"{torch.cat(vectors).unique().tolist()}\n".encode())


MpiWorld(place(MPI.COMM_WORLD, [0, 1, 0, 2, 1, 0, 3])).run(main)
