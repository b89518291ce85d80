"""A finished run is reused if nothing that it depends on has changed, and only then."""

import json
import os
import sys
from pathlib import Path
from types import ModuleType
from unittest.mock import patch

import h5py
import pytest
import torch

from nnlo import MPIManager
from nnlo.drivers import ExperimentDriver
from nnlo.experiments.files import ExperimentFiles
from nnlo.experiments.results import read_result
from nnlo.experiments.reuse.user_modules import hash_user_modules
from tests.support.experiments import drive
from tests.support.studies import MODEL, assert_test_score_of_saved_weights, write_study

LAZY_MODEL = """import torch


class Net(torch.nn.Linear):
    def forward(self, x):
        if self.training and torch.is_grad_enabled():
            import lazy_part
        return super().forward(x)


def get_model():
    return Net(4, 3)
"""


@pytest.fixture
def study(tmp_path, monkeypatch, capsys):
    """Runs an experiment, and returns the number of its trainings, its stdout and its stderr."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.setattr(ExperimentFiles, "write_summary", lambda *_: [])  # the plots take most of the time

    def run(runs, *words, **settings):
        write_study(runs, **settings)
        sys.modules.pop("lazy_part", None)  # as in a new process
        with patch.object(MPIManager, "train", autospec=True, side_effect=MPIManager.train) as train:
            code, out, err = drive(ExperimentDriver, capsys, "study.yaml", "--virtual", "--processes", "1", *words)
        assert code == 0, err
        return train.call_count, out, err

    yield run
    sys.modules.pop("lazy_part", None)


def list_folders():
    return sorted(Path("experiments").iterdir())


def read_results():
    return {path: path.read_bytes() for path in Path("experiments").glob("*/runs/*")}


def test_a_further_seed_or_run_trains_only_itself(study):
    kept = {"save_model": True, "test_data": "test.h5", "keep_batches": True}
    assert study([{"name": "a"}], **kept)[0] == 1
    before = read_results()

    trainings, out, _ = study([{"name": "a", "seed": [0, 1]}], **kept)
    first, second = list_folders()
    assert trainings == 1 and f"1 unchanged run copied from {first}" in out
    copied = read_result(second / "runs/a_seed=0.json")
    assert (copied.name, copied.options["seed"]) == ("a seed=0", 0)
    assert copied.points == read_result(first / "runs/a.json").points
    assert (second / "runs/a_seed=0.safetensors").exists()
    assert_test_score_of_saved_weights(second, "a_seed=0")

    assert study([{"name": "b", "lr": 0.5}, {"name": "a", "seed": [0, 1, 2]}], **kept)[0] == 2
    assert list_folders() == [first, second]
    assert study([{"name": "a", "seed": 2}], show=["val_acc"], **kept)[0] == 0
    assert before.items() <= read_results().items()


def test_a_change_trains_the_runs_that_it_concerns_and_says_why(study):
    Path("other.py").write_text(MODEL)
    runs = [{"name": "a", "lr": 0.1}, {"name": "b", "model": "other.py"}]
    study(runs)
    before = read_results()
    Path("other.py").write_text(MODEL + "# edited\n")
    trainings, out, _ = study(runs)
    assert trainings == 1 and "training 'b' again: other.py has changed since" in out
    runs[0]["lr"] = 0.2
    trainings, out, _ = study(runs)
    assert trainings == 1 and "training 'a' again: lr has changed since" in out
    trainings, out, _ = study(runs, costs={"latency": 1})
    assert trainings == 2 and "training 'a', 'b' again: costs has changed since" in out
    assert before.items() <= read_results().items()


def test_a_repetition_is_trained_and_a_deleted_result_too(study):
    study([{"name": "a"}])
    assert study([{"name": "a"}, {"name": "again"}])[0] == 1
    assert study([{"name": "a"}])[0] == 0
    (list_folders()[-1] / "runs/a.json").unlink()
    assert study([{"name": "a"}])[0] == 1


@pytest.mark.parametrize("name", ["noise {}", "data seed={}"])
def test_a_renamed_run_is_trained(study, name):
    beside = {"name": "b", "lr": 0.5}
    study([{"name": name.format(1), "seed": 1}, beside])
    assert study([{"name": name.format(2), "seed": 1}, beside])[0] == 1


FILES_OF_MODEL = MODEL + "get_train = lambda: ['train.h5']\nget_val = lambda: 'val*.h5'\n"
UNNAMED = {"train_data": None, "val_data": None}
TWINS = [{"name": "a"}, {"name": "b"}]


def change_labels(name):
    """Change a file in place, so that it keeps its size."""
    with h5py.File(name, "r+") as file:
        file["labels"][:] = (file["labels"][:] + 1) % 3


@pytest.mark.parametrize("name", ["train.h5", "val.h5"])
def test_files_that_the_model_names_are_inputs(study, name):
    Path("net.py").write_text(FILES_OF_MODEL)
    study(TWINS[:1], **UNNAMED)
    change_labels(name)
    trainings, out, _ = study(TWINS, **UNNAMED)
    assert trainings == 2 and "training 'a' again: the path, size or time of a data file has changed" in out
    first, second = (read_result(list_folders()[-1] / f"runs/{run}.json") for run in "ab")
    assert first.last["val_loss"] == second.last["val_loss"]
    assert study([*TWINS, {"name": "c"}], **UNNAMED)[0] == 1


def test_a_newer_file_outdates_only_its_runs_even_if_they_are_not_selected(study):
    runs = [{"name": "a", "test_data": "test.h5"}, {"name": "b"}]
    study(runs)
    os.utime("test.h5", (0, 0))
    assert study(runs, "--only", "b")[0] == 0
    assert [path.name for path in list_folders()[-1].glob("runs/*")] == ["b.json"]
    assert study(runs)[0] == 1


ARRAYS_OF_MODEL = MODEL + "get_datasets = lambda: ((torch.randn(20, 4), torch.load('labels.pt')), None)\n"


def write_arrays(label):
    Path("net.py").write_text(ARRAYS_OF_MODEL)
    torch.save(torch.full((20,), label), "labels.pt")


def test_runs_on_data_that_the_users_code_supplies_serve_only_an_unfinished_experiment(study):
    write_arrays(0)
    runs = [{"name": "a"}, {"name": "b", "seed": 1}]
    assert [study(runs, "--only", "b", **UNNAMED)[0], study(runs, **UNNAMED)[0]] == [1, 1]
    trainings, out, _ = study(runs, **UNNAMED)
    assert trainings == 2 and "training 'a', 'b' again: nnlo cannot tell" in out
    assert len(list_folders()) == 2


def test_a_finished_selection_of_runs_on_such_data_is_trained_again(study):
    write_arrays(0)
    assert [study(TWINS, "--only", name, **UNNAMED)[0] for name in "aab"] == [1, 1, 1]
    assert [len(list(folder.glob("runs/*"))) for folder in list_folders()] == [1, 2]
    assert study(TWINS, **UNNAMED)[0] == 2, "the older, unfinished folder is not taken up"


def test_an_unfinished_experiment_does_not_go_on_with_other_arrays(study):
    write_arrays(0)
    study(TWINS, "--only", "a", **UNNAMED)
    write_arrays(1)
    assert study(TWINS, **UNNAMED)[0] == 2


def test_a_change_during_the_experiment_gets_a_warning(study):
    with patch.object(ExperimentFiles, "write_summary", lambda *_: change_labels("train.h5") or []):
        _, _, err = study(TWINS[:1])
    assert "the data files of 'a' have changed during the experiment" in err
    trainings, _, err = study(TWINS[:1])
    assert trainings == 1 and "have changed during" not in err


def test_a_changed_experiment_says_how_to_train_its_reused_runs(study):
    advice = "give the experiment another name"
    runs = [{"name": "a"}, {"name": "b", "lr": 0.5}]
    outputs = [study(runs[:1]), study(runs[:1]), study(runs), study(runs, show=["val_acc"])]
    assert [advice in out for _, out, _ in outputs] == [False, False, True, True]


def test_a_seed_of_the_model_is_not_seed_0(study):
    Path("net.py").write_text(MODEL + "get_model.defaults = {'seed': 5}\n")
    study([{"name": "a"}])
    assert study([{"name": "a", "seed": 0}])[0] == 1


def test_a_module_that_only_a_step_imports_counts(study):
    Path("net.py").write_text(LAZY_MODEL)
    Path("lazy_part.py").write_text("")
    runs = [{"name": "a"}, {"name": "b", "lr": 0.5}]
    assert [study(runs, "--only", "a")[0], study(runs)[0], study(runs)[0]] == [1, 1, 0]
    Path("lazy_part.py").write_text("edited = True\n")
    trainings, out, _ = study(runs)
    assert trainings == 2 and "lazy_part.py has changed" in out


@pytest.fixture
def start_from(tmp_path, monkeypatch):
    """Writes a script, and makes it the one that was started."""

    def start(name, text="pass"):
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        script = ModuleType("__main__")
        script.__file__ = str(path)
        monkeypatch.setitem(sys.modules, "__main__", script)

    return start


def test_the_script_counts_unless_it_is_installed(start_from):
    for name, counts in (("own.py", True), ("bin/ExperimentDriver", False), ("site-packages/__main__.py", False)):
        start_from(name)
        assert ("__main__" in hash_user_modules()) == counts
    assert not {name.partition(".")[0] for name in hash_user_modules()} & {"nnlo", "torch", "pytest", "json"}


def test_several_scripts_share_a_folder_until_one_is_edited(study, start_from):
    runs = [{"name": "a"}, {"name": "b", "lr": 0.5}]
    study(runs, "--only", "a")
    start_from("own.py")
    trainings, out, _ = study(runs)
    assert trainings == 1 and "no hash of 'own.py'" in out
    start_from("other.py", "other = True")
    assert study(runs)[0] == 0 and len(list_folders()) == 1
    Path("own.py").write_text("edited = True")
    trainings, out, _ = study(runs)
    assert trainings == 2 and "own.py has changed" in out


def test_another_script_reuses_nothing_for_a_changed_experiment(study, start_from):
    start_from("own.py")
    study([{"name": "a"}])
    start_from("copy.py", "edited = True")
    assert study([{"name": "a"}, {"name": "b", "lr": 0.5}])[0] == 2


def test_an_identical_start_does_not_vouch_for_another_script(study, start_from):
    start_from("own.py")
    study([{"name": "a"}])
    start_from("copy.py", "edited = True")
    for _ in range(2):
        trainings, out, _ = study([{"name": "a"}])
        assert trainings == 0 and "have no hash of" in out
    assert study([{"name": "a"}, {"name": "b", "lr": 0.5}])[0] == 2


def test_the_first_script_still_reuses_its_runs_after_another(study, start_from):
    for script in ("own.py", "plot.py", "own.py"):
        start_from(script)
        _, out, _ = study([{"name": "a"}])
        assert ("have no hash of 'plot.py':" in out) == ("no hash" in out) == (script == "plot.py")
    assert study([{"name": "a"}, {"name": "b", "lr": 0.5}])[0] == 1
    assert study([{"name": "a"}, {"name": "b", "lr": 0.6}])[0] == 1
    start_from("plot.py")
    assert study([{"name": "a"}, {"name": "b", "lr": 0.7}])[0] == 2


def test_a_command_does_not_reuse_the_runs_of_a_script(study, start_from):
    start_from("own.py")
    study([{"name": "a"}])
    start_from("bin/ExperimentDriver")
    assert study([{"name": "a"}, {"name": "b", "lr": 0.5}])[0] == 2


@pytest.mark.parametrize("stamp", [{}, {"nnlo": "0.1.0"}])
def test_runs_of_another_version_are_trained_again_in_a_new_folder(study, stamp):
    study([{"name": "a"}])
    (old,) = list_folders()
    (old / "versions.json").write_text(json.dumps(stamp))
    before = read_results()

    trainings, out, _ = study([{"name": "a"}])
    assert trainings == 1 and f"training 'a' again: the version of nnlo has changed since {old}" in out
    assert len(list_folders()) == 2 and before.items() < read_results().items()
    assert study([{"name": "a"}])[0] == 0
