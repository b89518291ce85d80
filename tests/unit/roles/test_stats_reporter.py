"""Reports in a case that the virtual clock lacks: a send that never ends."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
import torch

from nnlo.roles.peers.reporting import MAX_BUFFERED, StatsReporter


def test_memory_that_is_still_being_sent_is_waited_for() -> None:
    channel = Mock(ready=False, send=Mock(return_value=Mock(ready=False)))
    transport = MagicMock(
        is_fault_tolerant=False,
        clock=lambda: 0.0,
        channel=lambda *_: channel,
        wait=AsyncMock(side_effect=TimeoutError),
        alloc=lambda nbytes: torch.zeros(nbytes, dtype=torch.uint8),
    )
    reporter = StatsReporter(transport, Mock(storage=transport.alloc(1024), sums=torch.zeros(1)), 1024)
    for _ in range(MAX_BUFFERED):
        asyncio.run(reporter.report(Mock()))
    with pytest.raises(TimeoutError):
        asyncio.run(reporter.report(Mock()))
