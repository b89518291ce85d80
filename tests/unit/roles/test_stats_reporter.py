"""Reports in a case that the virtual clock lacks: a send that never ends."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
import torch

from nnlo.roles.peers.reporting import StatsReporter
from nnlo.roles.peers.window import Round


def test_memory_that_is_still_being_sent_is_not_overwritten() -> None:
    channel = Mock(ready=False, send=Mock(return_value=Mock(ready=False)))
    transport = MagicMock(shares_process=False, channel=lambda *_: channel, wait=AsyncMock(side_effect=TimeoutError))
    sums = torch.zeros(1, dtype=torch.float64)
    reporter = StatsReporter(transport, Mock(arena=Mock(sums=sums)))
    asyncio.run(reporter.report([Round([], flags=1)], 1))
    with pytest.raises(TimeoutError):
        asyncio.run(reporter.report([Round([], flags=0)], 2))
    assert sums.tolist() == [1]
