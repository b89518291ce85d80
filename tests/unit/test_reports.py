"""Reports in cases that the virtual clock lacks: a collective that is ready at once, a send that never ends."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
import torch

from nnlo.roles.peers.reporting import MOST_HELD, RIPE, StatsReporter


@pytest.fixture
def transport() -> MagicMock:
    channel = Mock(ready=False, send=Mock(return_value=Mock(ready=False)))
    return MagicMock(
        survives=False, clock=lambda: 0.0, channel=lambda *_: channel, wait=AsyncMock(side_effect=TimeoutError),
        storage=lambda nbytes: torch.zeros(nbytes, dtype=torch.uint8),
    )  # fmt: skip


@pytest.fixture
def reports(transport: MagicMock) -> StatsReporter:
    up = Mock(storage=transport.storage(1024), sums=torch.zeros(1))
    made = StatsReporter(Mock(transport=transport, workers=Mock(rank=0), up=up))
    made.open()
    made.catch_up()
    return made


@pytest.mark.parametrize("waits", [False, True])
def test_ripe_ones_leave_only_if_the_worker_has_to_wait(
    reports: StatsReporter, transport: MagicMock, waits: bool
) -> None:
    asyncio.run(reports.tell())
    transport.clock = lambda: RIPE
    reports.while_waiting([Mock(ready=True), Mock(ready=not waits)])
    assert transport.channel().send.called == waits


def test_memory_that_is_still_being_sent_is_waited_for(reports: StatsReporter) -> None:
    for _ in range(MOST_HELD):
        asyncio.run(reports.tell())
    with pytest.raises(TimeoutError):
        asyncio.run(reports.tell())
