"""A run with --overwrite that starts from the weights of the run that it replaces."""

import os
import shutil
import signal
from pathlib import Path

import pytest
import torch

import nnlo
from nnlo.drivers import TrainingDriver
from nnlo.errors import Preempted, TrainingError

X = torch.randn(16, 2, generator=torch.Generator().manual_seed(0))
DATA = X, X.sum(1, keepdim=True)
FINAL = "out/Linear_a_weights.pt"
RESUMABLE = {"checkpoint": "cp", "restore": "auto", "epochs": 3}


class Preemption(nnlo.Callback):
    """Preempts the job that begins the training, before its first validation."""

    def on_train_begin(self, logs):
        if not self.manager.restored:
            os.kill(os.getpid(), signal.SIGUSR1)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fit(**options):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    defaults = {"output": "out", "trial_name": "a", "overwrite": True, "epochs": 1}
    nnlo.fit(model, DATA, DATA, loss="mse", batch=4, seed=1, verbose=False, **defaults | options)
    return model.state_dict()


def list_earlier():
    return sorted(path.name for path in Path("out").glob("*.earlier"))


def check_resume(start, **options):
    """Start from the file `start`, which must outlive a preemption; the result must be that of an unbroken run."""
    content = Path(start).read_bytes()
    expected = fit(weights=start, epochs=3, output="unbroken")
    options |= RESUMABLE | {"weights": start}
    with pytest.raises(Preempted):
        fit(callbacks=[Preemption()], **options)
    assert Path(start).read_bytes() == content
    assert list_earlier()
    torch.testing.assert_close(fit(callbacks=[Preemption()], **options), expected)
    torch.testing.assert_close(torch.load(FINAL), expected)


@pytest.mark.parametrize(
    "start", [FINAL, "out/../out/Linear_a_weights.safetensors", "link.pt", "linked/Linear_a_weights.pt"]
)
def test_the_run_resumes_by_the_same_call(start):
    fit()
    Path("link.pt").symlink_to(FINAL)
    Path("linked").symlink_to("out")
    check_resume(start)
    assert not list_earlier()


def test_a_hard_link_does_not_keep_the_earlier_file():
    fit()
    os.link(FINAL, "Linear_a_weights.pt")
    with pytest.raises(Preempted):
        fit(weights="Linear_a_weights.pt", callbacks=[Preemption()], **RESUMABLE)
    assert not Path(FINAL).exists()


def test_a_start_from_a_renamed_file_keeps_it():
    fit()
    start = shutil.copy(FINAL, f"{FINAL}.earlier")
    fit(epochs=2, output="other")
    shutil.copy("other/Linear_a_weights.pt", FINAL)
    check_resume(start)
    assert list_earlier() == ["Linear_a_weights.pt.earlier"]


def test_a_finished_resume_removes_the_renamed_best_weights():
    fit(save_best=["val_loss"])
    check_resume(shutil.copy(FINAL, "start.pt"), save_best=["val_loss"])
    assert not list_earlier()


def test_renamed_files_stay_without_overwrite():
    Path("out").mkdir()
    Path(f"{FINAL}.earlier").touch()
    fit(overwrite=False)
    assert list_earlier() == ["Linear_a_weights.pt.earlier"]


def test_a_driver_that_fails_says_that_the_start_weights_are_not_its_result(capsys):
    Path("net.py").write_text(
        "import torch\n"
        "get_model = lambda: torch.nn.Linear(2, 1)\n"
        "get_datasets = lambda: (torch.utils.data.TensorDataset(torch.ones(8, 2), torch.ones(8, 1)), None)\n"
    )
    flags = ["--model", "net.py", "--loss", "mse", "--output", "out", "--trial-name", "a", "--overwrite"]
    TrainingDriver.train([*flags, "--epochs", "1"])
    start = Path("out/net_a_weights.safetensors")
    content = start.read_bytes()
    diverging = ["--optimizer", "sgd", "--lr", "1e30", "--epochs", "50", "--max-bad-updates", "1"]
    with pytest.raises(TrainingError):
        TrainingDriver.train([*flags, *diverging, "--weights", str(start)])
    assert start.read_bytes() == content
    assert f"{start} is still from an earlier run" in capsys.readouterr().err


def test_the_run_resumes_from_the_earlier_best_weights():
    fit(save_best=["val_loss"])
    start = Path("out/Linear_a_best.pt")
    content = start.read_bytes()
    check_resume(start, save_best=["val_loss"])
    assert start.read_bytes() != content
    assert not list_earlier()


def test_the_run_resumes_from_an_earlier_snapshot():
    fit(snapshots_per_epoch=1)
    check_resume("out/Linear_a_snapshots/epoch_0001.0000.safetensors", snapshots_per_epoch=1)


def test_a_search_does_not_delete_the_weights_that_its_trials_start_from():
    data = (torch.ones(8, 4), torch.zeros(8, dtype=torch.long))

    def search(**options):
        options |= {"epochs": 1, "hyper_opt": "grid", "checkpoint": "search", "overwrite": True, "verbose": False}
        return nnlo.search(lambda: torch.nn.Linear(4, 2), {"lr": [0.1]}, data, data, **options)

    search()
    start = Path("search/best_weights.pt")
    content = start.read_bytes()
    with pytest.raises(nnlo.errors.OptionsError, match="would delete this file"):
        search(weights=start)
    assert start.read_bytes() == content
