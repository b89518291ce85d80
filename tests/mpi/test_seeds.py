"""A script's seed and its random state over several trainings, on real ranks."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.mpi.launch import launch
from tests.support.pages import blocks_of

ROOT = Path(__file__).parents[2]


def test_trainings_take_the_first_ranks_seed_and_leave_the_ranks_alike():
    result = launch(3, [sys.executable, "-m", "tests.mpi.scripts.seeding"], cwd=ROOT)
    assert result.code == 0, result


def test_the_snippets_of_the_readme_run_as_one_script(tmp_path):
    snippets = [block.text for block in blocks_of((ROOT / "README.md").read_text()) if block.language == "python"]
    check = "assert history['epochs'][-1]['val_acc'] > 0.9 and result.best_value < 0.7"
    script = tmp_path / "train.py"
    script.write_text("\n".join([*snippets, check]).replace("trials=30", "trials=2"))
    result = launch(4, [script], cwd=tmp_path)
    assert result.code == 0, result
