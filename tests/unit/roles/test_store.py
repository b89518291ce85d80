"""One step of the centre from messages that speak for several workers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.algos import InitContext, Update, UpdateInfo
from nnlo.algos.downpour import Downpour, DownpourOptions
from nnlo.comm.messages import BatchedHeaderLayout, Header, Kind
from nnlo.optim import OptimizerSpec
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.plan import ExchangePlan
from nnlo.roles.server.store import MasterStore
from nnlo.roles.server.wire import WireFormat
from nnlo.tensors.flat import Layout


class Seen(Downpour):
    """Keeps what is merged."""

    seen: Sequence[Update] = ()

    def merge(self, updates: Sequence[Update], w: Tensor, state: dict[str, Any]) -> Tensor:
        self.seen = updates
        return super().merge(updates, w, state)


def memory(nbytes: int) -> Tensor:
    return torch.zeros(nbytes, dtype=torch.uint8)


def test_updates_that_share_a_message_are_one_vector_of_so_many_workers() -> None:
    """Two of four workers in one message of 3 + 5 samples: two steps of rate 1; buffers move half of the way."""
    layout, algorithm = Layout.of(nn.Sequential(nn.Linear(1, 1), nn.BatchNorm1d(1))), Seen(DownpourOptions())
    rows = BatchedHeaderLayout(2, 1)
    wire = WireFormat(layout, rows.numbers, rows=rows)
    place = InitContext(0, 4, layout, optimizer=OptimizerSpec.of("sgd", {"lr": 1.0}))
    store = MasterStore(algorithm, ExchangePlan.of(algorithm, 4), wire, place, memory)
    store.version = 7
    arena = wire.update_arena(memory(wire.update_bytes))
    arena.vector.fill_(2.0)
    arena.buffers.fill_(4.0)
    arena.counters.fill_(9)
    headers = {peer: Header(Kind.UPDATE, version=6, samples=n) for peer, n in ((3, 3), (5, 5))}
    lineages = [store.describe(peer, header) for peer, header in headers.items()]
    assert lineages == [UpdateInfo(3, 6, 1, 3), UpdateInfo(5, 6, 1, 5)]
    arrived = zip(lineages, headers.values(), strict=True)
    store.apply([ReceivedUpdate(one, header, arena, [0.0]) for one, header in arrived], workers=4, replies=2)
    assert [(update.lineage, update.workers) for update in algorithm.seen] == [(UpdateInfo(3, 6, 1, 8), 2)]
    centre = store.arena
    assert torch.equal(centre.vector, torch.full_like(centre.vector, -4.0))
    assert torch.equal(centre.buffers, torch.full_like(centre.buffers, 2.0)) and centre.counters.tolist() == [9]
