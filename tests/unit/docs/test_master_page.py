"""The table of the master's flags names the keywords that `fit`, `Algo` and `MPIManager` have."""

import inspect
import re
from pathlib import Path

import pytest

from nnlo import Algo, H5Data, ModelPytorch, MPIManager
from nnlo.algos import MODES
from nnlo.comm.virtual import VirtualWorld
from nnlo.drivers import TrainingDriver
from nnlo.options import fields_of
from nnlo.signatures.training import FitKeywords
from nnlo.training.config.run_config import OPTION_NAMES

PAGE = (Path(__file__).parents[3] / "docs" / "howto" / "master.md").read_text()
ROW = re.compile(r"^\| `(--[a-z-]+)` \| `(\w+)` \| `(\w+)\((\w+)=\)` \|$", re.MULTILINE)
ROWS = ROW.findall(PAGE)
OF_ALGO = re.findall(r"`(\w+)`", PAGE.partition("\n`Algo` takes ")[2].partition("\n")[0])
MODE_OF = {field.name: mode for mode in MODES for field in fields_of(MODES[mode].options)}


def test_the_flags_and_the_keywords_of_fit_exist():
    table = PAGE.partition("\n## Flags and keywords\n")[2]
    assert len(ROWS) == table.count("\n| `") > 4
    options = {
        flag: action.dest for action in TrainingDriver.command().parser._actions for flag in action.option_strings
    }
    for flag, of_fit, _, _ in ROWS:
        assert options[flag] == of_fit
        assert of_fit in FitKeywords.__annotations__
    for keyword in OF_ALGO:
        assert options["--" + keyword.replace("_", "-")] == keyword
        assert keyword in FitKeywords.__annotations__


def test_the_table_has_every_keyword_that_the_manager_spells_otherwise():
    renamed = {keyword: of_fit for _, of_fit, owner, keyword in ROWS if owner == "MPIManager" and keyword != of_fit}
    assert renamed == OPTION_NAMES


def test_each_class_takes_its_keywords():
    for _, of_fit, owner, keyword in ROWS:
        kind = {"H5Data": H5Data, "MPIManager": MPIManager}[owner]
        assert keyword in inspect.signature(kind).parameters
        assert keyword == of_fit or of_fit not in inspect.signature(MPIManager).parameters
    assert set(OF_ALGO) - set(MODE_OF) - set(inspect.signature(Algo).parameters) == {"lr"}
    assert Algo("adam", lr=0.5).chosen == {"lr": 0.5}


def test_algo_takes_the_settings_of_the_modes():
    values = {"synchronous": True, "sync_every": 4, "staleness": "inverse", "compress": "bf16"}
    assert set(OF_ALGO) & set(MODE_OF) == set(values)
    for keyword, value in values.items():
        assert getattr(Algo(**{keyword: value}).mode_options, keyword) == value


@pytest.mark.parametrize(("keyword", "workers"), [("num_servers", 5), ("num_masters", 5), ("num_processes", 3)])
def test_seven_ranks_are_divided_as_the_page_says(keyword, workers):
    builder = ModelPytorch(None, "mlp")
    manager = MPIManager(VirtualWorld(7), H5Data(8), Algo(), builder, 1, [], [], output=None, **{keyword: 2})
    manager.close()
    assert manager.job.topology.workers == workers


def test_the_advice_on_keywords_leaves_the_managers_arguments_visible():
    assert "num_epochs" in inspect.getfullargspec(MPIManager.__init__).args
