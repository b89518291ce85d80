"""Schedules in a custom loop on real ranks."""

from __future__ import annotations

import re
import sys
from pathlib import Path

from tests.mpi.launch import launch


def test_a_schedule_for_one_process_gets_one_warning_with_a_workers_steps():
    result = launch(3, [sys.executable, "-m", "tests.mpi.scripts.long_schedule"], cwd=Path(__file__).parents[2])
    assert result.code == 0, result
    assert re.findall(r"write T_max=(\d+)", result.stderr) == ["8", "12"], result
