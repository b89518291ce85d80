"""What a search over options of training accepts, with a model that suggests options of its own."""

from __future__ import annotations

import shlex
from pathlib import Path
from types import SimpleNamespace

import pytest

from nnlo.drivers import OptimizationDriver, TrainingDriver
from nnlo.errors import OptionsError
from nnlo.optimize.config import SearchConfig
from nnlo.optimize.journal import TrialJournal, read_trial_journal
from nnlo.optimize.space_file import read_space
from nnlo.optimize.trial import Status, Trial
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


SETTINGS = """
optimizer: [sgd, adam, rmsprop]
momentum: {low: 0.1, high: 0.9}
betas: [[0.8, 0.9], [0.5, 0.99]]
eps: {low: 1e-8, high: 1e-3, when: {optimizer: [sgd, adam]}}
optimizer_params.weight_decay: [0.25]
"""


def test_settings_reach_the_optimizers_that_have_them_and_the_command() -> None:
    config = search(SETTINGS, "--optimizer-params", "lr=0.5")
    space = config.load_space()
    wanted = {"momentum": ["sgd", "rmsprop"], "betas": ["adam"], "eps": ["adam"]}
    assert {name: one["optimizer"] for name, one in space.conditions.items() if one} == wanted
    point = {"optimizer": "adam", "betas": [0.5, 0.99], "eps": 1e-4, "optimizer_params.weight_decay": 0.25}
    space.check(point)
    settings = {"lr": 0.5, "betas": [0.5, 0.99], "eps": 1e-4, "weight_decay": 0.25}
    assert config.trial_options.build(point)["optimizer_params"] == settings
    words = shlex.split(config.trial_command(Trial(0, point, Status.DONE)))
    assert TrainingDriver.command().parse(words[words.index("TrainingDriver") + 1 :])["optimizer_params"] == settings


@pytest.mark.parametrize(
    ("space", "said"),
    [
        ("betas: [[0.8, 0.9]]", "optimizer 'sgd' has no setting 'betas'"),
        ("optimizer: [sgd, momentum]\neps: [0.1]", "the search space has eps 0.1: no trial would read it"),
        ("beats: [1]", "beats, which is neither a parameter of model 'own'"),
        ("optimizer.eps: [1]", "before a dot, write one of model_params, optimizer_params"),
    ],
)
def test_settings_that_no_optimizer_of_the_search_has(space: str, said: str) -> None:
    with pytest.raises(OptionsError, match=said):
        search(space).load_space()


def test_a_search_that_was_stored_without_conditions_resumes_without_them() -> None:
    config = search("optimizer: [sgd, adam]\nmomentum: [0.5, 0.9]", "--opt-restore")
    assert config.load_space().size == 3
    TrialJournal.create(config.folder, {"space": read_space(Path("space.yaml")).recorded()}).close()
    assert config.load_space().size == 4


def test_a_split_beside_validation_data_is_refused_before_the_first_trial() -> None:
    with pytest.raises(OptionsError, match="--train-split validates on a part of the training data: drop it or --val-"):
        search("lr: [0.1, 0.2]", "--train-split", "0.8")


@pytest.mark.slow
def test_one_process_searches_and_resumes(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("nnlo.optimize.files.draw", lambda *_: [])
    Path("space.yaml").write_text("lr: {low: 0.01, high: 0.1}")
    words = "--model own.py --train-data train.list --val-data val.list --search-space space.yaml --hyper-opt random"
    words += " --epochs 2 --early-stopping val_loss,<,1 --opt-restore"
    for flags in ("--dry-run", "--num-iterations 1", "--num-iterations 2"):
        OptimizationDriver.search(f"{words} {flags}".split())
    printed = capsys.readouterr().out
    assert "own: one process" in printed and "best of 2 trials" in printed
    journal = read_trial_journal(Path("own_search"))
    assert journal is not None and journal.settings["rank_by"] == "best"
    assert [line.number for line in journal.lines] == [0, 0, 1, 1]
    assert Path("own_search/best_command.sh").read_text().splitlines()[1].startswith("TrainingDriver --model own.py")
    assert Path("own_search/best_weights.pt").exists()
