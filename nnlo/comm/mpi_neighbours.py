"""Exchanges with neighbours through MPI's neighbourhood collectives, on a communicator with a graph topology."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from nnlo.comm.base import Exchange, Neighbourhood
from nnlo.comm.begun import CollectiveLog
from nnlo.comm.mpi.progress import MpiCollective, ProgressEngine


class MpiNeighbourhood(Neighbourhood):
    """`graph`: the communicator. `heard`: the number of neighbours that this rank receives from."""

    def __init__(self, graph: Any, peers: frozenset[int], motion: ProgressEngine, heard: int, nbytes: int) -> None:
        self.graph, self.begun = graph, CollectiveLog(graph, peers, motion)
        self._rows = torch.zeros((heard, nbytes), dtype=torch.uint8)

    def exchange(self, mine: Tensor) -> Exchange:
        return MpiExchange(self.begun.add("Ineighbor_allgather", mine.numpy(), self._rows.numpy()), self._rows)

    def give_up(self) -> None:
        """Abandon pending exchanges, so that they touch no memory any more; this makes `graph` unusable."""
        self.begun.give_up()


class MpiExchange(Exchange):
    """`rows`, shape (neighbours, nbytes), are filled by `collective`."""

    def __init__(self, collective: MpiCollective, rows: Tensor) -> None:
        self._collective, self._rows = collective, rows

    @property
    def ready(self) -> bool:
        return self._collective.ready

    def values(self) -> list[Tensor]:
        return list(self._rows)
