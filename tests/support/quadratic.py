"""A linear map to be learned, and the virtual ranks on which a row of the conformance table learns it."""

from __future__ import annotations

import numpy as np
import torch
from torch import nn

from nnlo.comm.costs import Costs, Host
from nnlo.comm.virtual import VirtualWorld
from tests.conformance.table import Row
from tests.support.jobs import Batch, on_one_host


def quadratic(samples: int = 192) -> Batch:
    """A linear map to be found, without noise: the mean square error is a quadratic with its minimum at 0."""
    rng = np.random.default_rng(2)
    x = rng.normal(size=(samples, 5)).astype("float32")
    return x, x @ rng.normal(size=(5, 3)).astype("float32")


def linear(dtype: torch.dtype = torch.float32) -> nn.Module:
    return nn.Linear(5, 3, dtype=dtype)


def world(row: Row, workers: int = 3) -> VirtualWorld:
    ranks, costs = tuple(range(workers + row.servers)), Costs(compute=1e-3, jitter=0.2)
    if row.direct:
        return on_one_host(len(ranks), costs=costs)
    hosts = [Host(ranks, cores=len(ranks))] if row.together else [Host((rank,)) for rank in ranks]
    return VirtualWorld(len(ranks), hosts=hosts, costs=costs)
