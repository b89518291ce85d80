"""A script's seed and its random state over several trainings, on real ranks."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.mpi.launch import launch
from tests.support.pages import blocks_of

ROOT = Path(__file__).parents[2]


def test_trainings_take_the_first_ranks_seed_and_leave_the_ranks_alike():
    result = launch(3, [sys.executable, "-m", "tests.mpi.scripts.seeding"], cwd=ROOT)
    assert result.code == 0, result


SEARCH = """
def build(width):
    return torch.nn.Sequential(torch.nn.Linear(20, width), torch.nn.ReLU(), torch.nn.Linear(width, 2))


train_set, val_set = torch.utils.data.random_split(data, [1600, 400])
space = {"width": [32, 64], "lr": (1e-4, 1e-1, "log")}
result = nnlo.search(build, space, train_set, val_set, trials=2, block_size=3, epochs=10, split_batches=True)
assert history["epochs"][-1]["val_acc"] > 0.9 and result.best_value < 0.7
"""


@pytest.mark.sweep
def test_the_snippets_of_the_readme_and_a_search_run_as_one_script(tmp_path):
    blocks = blocks_of((ROOT / "README.md").read_text())
    example, loop = (block for block in blocks if block.language != "sh" and not block.title)
    script = tmp_path / "train.py"
    script.write_text(example.text + loop.side("+") + SEARCH)
    result = launch(4, [script], cwd=tmp_path)
    assert result.code == 0, result
