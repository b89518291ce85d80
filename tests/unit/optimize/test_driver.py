"""What a search over options of training accepts, with a model that suggests options of its own."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from nnlo.drivers import OptimizationDriver
from nnlo.errors import OptionsError
from nnlo.optimize.config import SearchConfig
from tests.support.driving import prepare_folder

OWN = """
from torch import nn
def get_model(): return nn.Linear(8, 4)
get_model.defaults = {"optimizer": "sgd", "lr": 0.01, "momentum": 0.5, "clip_norm": 1.0}
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    prepare_folder(tmp_path, monkeypatch)
    Path("own.py").write_text(OWN)


def search(space: str, *words: str) -> SearchConfig:
    Path("space.yaml").write_text(space)
    line = OptimizationDriver.command()
    given = [
        "--model",
        "own.py",
        "--train-data",
        "train.list",
        "--val-data",
        "val.list",
        "--search-space",
        "space.yaml",
        *words,
    ]
    return SearchConfig(line, line.parse(given), SimpleNamespace(size=3))


@pytest.mark.parametrize(
    "space", ["optimizer: [sgd, adam]", "mode: [downpour, sign, dsgt]\nclip_norm: {type: real, low: 1.0, high: 2.0}"]
)
def test_options_that_one_choice_does_not_read_do_not_rule_it_out(space: str) -> None:
    assert search(space).load_space().names


def test_a_split_beside_validation_data_is_refused_before_the_first_trial() -> None:
    with pytest.raises(OptionsError, match="--train-split validates on a part of the training data: drop it or --val-"):
        search("lr: [0.1, 0.2]", "--train-split", "0.8")
