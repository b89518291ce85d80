"""Robots learn over real MPI what they learn on the virtual clock, with a graph that changes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from nnlo.experiments.runner import train_run
from tests.mpi.launch import launch
from tests.support.lidar import planner_of


@pytest.mark.sampled(mpi="mpich")
def test_the_same_weights_as_on_the_virtual_clock(mpi: Any, tmp_path: Path) -> None:
    planner = planner_of(tmp_path, "- {name: a, mode: dinno, radio_range: 24, results: {save_models: true}}")
    (tmp_path / "virtual.pt").write_bytes(train_run(planner, planner.runs[0])[0].files["{}_models.pt"])
    words = ["ExperimentDriver", str(tmp_path / "small.yaml"), "--folder", str(tmp_path / "out")]
    launch(4, words, mpi=mpi, timeout=300)
    (real,) = tmp_path.glob("out/*/a_models.pt")
    torch.testing.assert_close(*(torch.load(path) for path in (real, tmp_path / "virtual.pt")), rtol=0, atol=0)
