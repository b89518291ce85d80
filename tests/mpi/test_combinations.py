"""Combinations of options on real ranks that have a device; see tests/combinations."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.combinations.cases import ON_A_DEVICE
from tests.mpi.launch import launch


@pytest.mark.sweep
def test_workers_on_a_device_give_the_results_of_cpus():
    cases = [word for case in ON_A_DEVICE for word in ("--case", repr(case))]
    program = [sys.executable, "-m", "tests.combinations", "--standin", *cases]
    result = launch(3, program, timeout=120, cwd=Path(__file__).parents[2])
    assert result.code == 0 and f"general path {len(ON_A_DEVICE)}" in result.stdout, result
