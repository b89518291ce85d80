"""The columns of the table for peers with a codec: what a worker sends and holds does not grow with the workers."""

from collections import Counter

import pytest
import torch
from torch import nn

from nnlo.algos import Pattern
from nnlo.comm.virtual import VirtualWorld
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.roles.peers.collective import CollectiveWorker
from nnlo.roles.peers.gossip import GossipWorker
from nnlo.tensors.flat import Layout
from tests.conformance.table import TABLE, gossip
from tests.support.growth import held_bytes, most_bytes
from tests.support.jobs import Rows, train_here
from tests.support.quadratic import quadratic


def network():
    return nn.Sequential(nn.Linear(5, 160), nn.Linear(160, 160), nn.Linear(160, 3))


LAYOUT = Layout.of(network())
VECTOR_BYTES = 4 * LAYOUT.numel


def codec_of_row(row):
    algorithm = row.algo("mse", row.quadratic).algorithm
    return algorithm.wire(LAYOUT) if algorithm.pattern is Pattern.COLLECTIVE else None


def measure_round(row, workers, monkeypatch):
    """For each worker: the bytes that it sends by the transport's count and by its own, and those that it holds."""
    sent = Counter()
    found = []
    worker = GossipWorker if row.algo("mse", row.quadratic).algorithm.pattern is Pattern.GOSSIP else CollectiveWorker
    collective, run_round = VirtualTransport._collective, worker.train_step

    def count(self, kind, memory, work, steps, nbytes):
        if memory[0].dtype is not torch.float64:  # as the statistics are, with or without a codec
            sent[self.id] += nbytes
        return collective(self, kind, memory, work, steps, nbytes)

    async def measure(self):
        sent[self.transport.id] = 0
        await run_round(self)
        found.append((sent[self.transport.id], self._reducer.bytes_up, held_bytes(self._reducer, self.model)))

    monkeypatch.setattr(VirtualTransport, "_collective", count)
    monkeypatch.setattr(worker, "train_step", measure)
    algo = row.algo("mse", row.quadratic, metrics=())
    train_here(VirtualWorld(workers + 1), Rows(*quadratic(2 * workers), 2), algo, network, device="cpu")
    assert len(found) == workers
    return found


@pytest.mark.sampled(6)
@pytest.mark.parametrize("row", [row for row in TABLE if codec_of_row(row)], ids=lambda row: row.id)
@pytest.mark.parametrize("workers", [2, 4, 16])
def test_bytes_and_vectors_of_a_round(workers, row, monkeypatch):
    for sent, stated, held in measure_round(row, workers, monkeypatch):
        assert sent <= most_bytes(row.codec, codec_of_row(row), workers)
        assert stated == pytest.approx(sent, abs=8)  # buckets also sum a flag
        assert held <= 3 * VECTOR_BYTES


def test_a_node_holds_no_vector_for_each_neighbour(monkeypatch):
    nodes = measure_round(gossip("choco", {"compress": "sign", "graph": "complete"}), 8, monkeypatch)
    assert max(held for _, _, held in nodes) <= 3 * VECTOR_BYTES
