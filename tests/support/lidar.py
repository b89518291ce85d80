"""A small experiment of robots that scan a floor plan."""

from __future__ import annotations

from pathlib import Path

from nnlo.cli.experiment import ExperimentArguments, load_planner
from nnlo.experiments.planner import ExperimentPlanner

#: A robot has 10 scans of 8 samples, in windows of 4, 4 and 2 scans.
SMALL = """
experiment:
  lidar: {robots: 3, width: 48, height: 40, rooms: 2, clearance: 2, stops: 3, scans: 10, window: 4, beams: 4,
          beam_samples: 2, validation_scans: 5}
  model_params: {shape: [2, 8, 1]}
  batch: 8
  rounds: 6
runs:
"""


def planner_of(tmp_path: Path, runs: str, text: str = SMALL) -> ExperimentPlanner:
    (path := tmp_path / "small.yaml").write_text(text + runs)
    return load_planner(ExperimentArguments(file=path, virtual=True))
