"""Seeds each rank differently and then alike, and checks what the trainings make of it."""

import random

import numpy as np
import torch

from nnlo.comm import world_comm
from tests.support.seeded_runs import fit, loop, losses, search

comm = world_comm()
for seed, train in enumerate((fit, loop, loop), 1):
    torch.manual_seed(seed + comm.rank)
    assert losses(train()) == losses(train(seed=seed))
torch.manual_seed(4 + comm.rank)
assert search(block_size=2) == search(block_size=2, seed=4)

torch.manual_seed(5)
np.random.seed(5)
random.seed(5)
for mode in ("allreduce", "local"):
    assert loop(mode=mode)["seed"] == 5
    assert len(set(comm.allgather((torch.rand(1).item(), np.random.rand(), random.random())))) == 1
assert loop(mode="downpour")["seed"] == 5
