"""What the README shows is what there is: its code runs, its flags and links exist."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from nnlo import Algo, H5Data, ModelPytorch, MPIManager
from nnlo.drivers import ExperimentDriver, OptimizationDriver, TrainingDriver
from nnlo.drivers.TrainingDriver import command
from nnlo.model import load_model
from nnlo.optimize.space_file import space_of_file
from nnlo.training.config.core import names_for_models
from tests.driving import prepare_folder

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text()
BLOCKS = re.findall(r"```python\n(.*?)```", README, re.DOTALL)


def block(word: str) -> str:
    (found,) = [text for text in BLOCKS if word in text]
    return found


def test_the_example_is_the_file() -> None:
    assert block("class Spirals").strip() == (ROOT / "examples" / "own_model.py").read_text().strip()


def test_every_flag_exists() -> None:
    flags = set(re.findall(r"(?<![\w-])--[a-z][a-z-]+", README))
    elsewhere = {"--rounds", "--workloads", "--with-ft"}  # of benchmarks and mpirun
    lines = command(), OptimizationDriver.command(), ExperimentDriver.command()
    known = {option for line in lines for action in line.parser._actions for option in action.option_strings}
    assert flags - elsewhere <= known
    assert len(flags & known) > 8


def test_every_link_leads_to_a_file() -> None:
    targets = [target.partition("#")[0] for target in re.findall(r"\]\(([^)\s]+)\)", README)]
    assert len(targets) > 20
    assert [target for target in targets if not (ROOT / target).is_file()] == []


def test_the_search_space_is_one_of_the_model_and_of_training(tmp_path: Path) -> None:
    (space,) = re.findall(r"```yaml\n(.*?)```", README, re.DOTALL)
    (tmp_path / "space.yaml").write_text(space)
    names = space_of_file(tmp_path / "space.yaml").names
    assert {*names} - {*load_model("mnist").parameters} == {"lr", "optimizer"} <= names_for_models()


def write_files() -> None:
    """Follow the section on one's own data and model."""
    Path("my_model.py").write_text(block("get_model.defaults"))
    exec(compile(block("h5py.File"), "README", "exec"), {})


def test_the_files_and_the_model_file_train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_files()
    builder = ModelPytorch(None, "my_model.py")
    data, algo = H5Data(64, "images", "targets"), Algo("adam", lr=0.01, loss="mse")
    history = MPIManager(None, data, algo, builder, 5, "train.list", "val.list", output=None).train()
    assert history is not None
    assert history["epochs"][-1]["val_loss"] < 0.8 * history["epochs"][0]["val_loss"]


def test_the_command_on_ones_own_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    prepare_folder(tmp_path, monkeypatch)
    for path in tmp_path.iterdir():
        path.unlink()
    write_files()
    (line,) = re.findall(r"mpirun -np 3 TrainingDriver (--model my_model.py .*?)\n```", README, re.DOTALL)
    with pytest.raises(SystemExit) as left:
        TrainingDriver.main([*shlex.split(line.replace("\\\n", "")), "--epochs", "2"])
    assert left.value.code == 0
    assert len(list(tmp_path.glob("my_model_*_history.json"))) == 1
