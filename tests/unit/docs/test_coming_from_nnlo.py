"""What people bring along from NNLO: its flags, its example of a model file, its script from a checkout."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from nnlo.algos.easgd import EasgdOptions
from nnlo.cli.training import command
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.lists import resolve_files
from nnlo.data.prepare import prepare
from nnlo.drivers import TrainingDriver
from nnlo.model import load_model
from nnlo.mpi.manager import MPIManager, get_device
from nnlo.options import build_options
from nnlo.runtime.launcher import RANK_VARIABLES
from nnlo.train.algo import Algo
from nnlo.train.data import H5Data
from nnlo.train.model import ModelPytorch
from nnlo.training.config.core import OutputArguments
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.monitoring import MonitoringArguments

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "examples" / "example_mnist_torch.py"

torch.set_num_threads(1)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder, without MPI; prepared data are kept below it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NNLO_DATA", str(tmp_path / "data"))
    monkeypatch.setattr(TrainingDriver, "run_on_all_sync", lambda work, undo=None: work())
    monkeypatch.setattr(TrainingDriver, "world_comm", lambda: None)
    for name in RANK_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    return tmp_path


def left(capsys: pytest.CaptureFixture[str], *argv: str) -> tuple[object, str]:
    with pytest.raises(SystemExit) as end:
        TrainingDriver.main([*argv, "--log-level", "warning"])
    return end.value.code, capsys.readouterr().err


def test_its_flags_are_taken(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    done = prepare("digits")
    line = f"--train_data {done.train_list} --val_data {done.test_list} --features_name features --labels_name labels"
    line += " --backend torch --thread_validation --trial_name t --batch 200 --epochs 1 --sync_every 2 --mode sgd"
    line += " --model mlp --loss categorical_crossentropy --optimizer adam --synchronous --log_file run.log"
    assert left(capsys, *line.split())[0] == 0
    arguments = json.loads(Path("mlp_t_history.json").read_text())["arguments"]
    assert (arguments["batch"], arguments["sync_every"], arguments["synchronous"]) == (200, 2, True)


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (["--backend", "jax"], "--backend: unknown value 'jax': choose one of torch, keras"),
        (["--no-thread-validation"], "--no-thread-validation: the mode decides where validation runs: drop it"),
    ],
)
def test_what_does_not_hold_is_refused(flags: list[str], said: str, capsys: pytest.CaptureFixture[str]) -> None:
    code, err = left(capsys, *flags)
    assert code == 2 and said in err and err.count("\n") == 1


def test_the_example_of_a_model_file() -> None:
    source = load_model(EXAMPLE)
    assert source.name == "example_mnist"
    assert source.data_sets == ("mnist", "digits")
    x = torch.rand(2, 28, 28, 1)
    assert source.get_model()(x).shape == (2, 10)
    for one in source.parameter_range:
        for end in one.bounds:
            assert source.get_model(**{one.name: end})(x).shape == (2, 10)
    assert source.get_model(dropout=0.1).dropout.p == 0.1


@pytest.mark.slow
def test_the_example_trains(capsys: pytest.CaptureFixture[str]) -> None:
    words = ["--model", str(EXAMPLE), "--model-params", "maps=4,dense=16", "--epochs", "6", "--trial-name", "t"]
    assert left(capsys, *words, "--lr", "0.01")[0] == 0
    epochs = json.loads(Path("example_mnist_t_history.json").read_text())["epochs"]
    assert epochs[-1]["val_acc"] > 0.8


@pytest.mark.slow
def test_the_script_of_a_checkout_runs_from_another_folder(folder: Path) -> None:
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    script, flags = ROOT / "drivers" / "TrainingDriver.py", ["--epochs", "1", "--trial-name", "t", "--batch", "400"]
    done = subprocess.run([sys.executable, script, "--model", "mlp", *flags], env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "mlp: 1 epoch in" in done.stdout and (folder / "mlp_t_history.json").is_file()


@pytest.mark.parametrize(
    ("flags", "section", "expected"),
    [
        ("--monitor --epochs 1", MonitoringArguments, {"monitor": 1.0}),
        ("--monitor 0.5", MonitoringArguments, {"monitor": 0.5}),
        ("--log-level warn", OutputArguments, {"log_level": "warning"}),
        ("--max-gpus 0", DeviceArguments, {"max_gpus": None, "device": "cpu"}),
        ("--max-gpus -1", DeviceArguments, {"max_gpus": None, "device": "auto"}),
        ("--worker-optimizer-params {'lr':0.01}", EasgdOptions, {"worker_optimizer_params": {"lr": 0.01}}),
    ],
)
def test_what_its_flags_mean(flags, section, expected):
    options = build_options(section, command().parse(flags.split()))
    assert {name: getattr(options, name) for name in expected} == expected


def test_the_arguments_of_its_algo(caplog):
    workers = {"worker_optimizer": "adam", "worker_optimizer_params": "{}"}
    gem = Algo("gem", mode="gem", learning_rate=0.2, momentum=0.5, kappa=3, **workers).mode_options
    assert (gem.gem_lr, gem.gem_momentum, gem.gem_kappa) == (0.2, 0.5, 3)
    assert "worker_optimizer adam is not used" in caplog.text
    elastic = Algo(None, mode="easgd", elastic_lr=1.0, elastic_momentum=0, **workers).algorithm.worker_optimizer
    assert (elastic.name, elastic.settings) == ("adam", {}) and "elastic_lr is for" in caplog.text
    assert Algo("adam", worker_optimizer="rmsprop").optimizer.name == "adam"
    assert "worker_optimizer rmsprop is not used" in caplog.text
    assert Algo("adam", validate_every=250 / 100).validate_every == 3
    assert Algo("adam", beta_2=0.9, epsilon=0.1).optimizer.settings == {"betas": (0.9, 0.9), "eps": 0.1}
    assert Algo("rmsprop", rho=0.5).optimizer.settings == {"alpha": 0.5}
    assert Algo("adadelta", rho=0.5).optimizer.settings == {"rho": 0.5}


@pytest.mark.parametrize(
    ("options", "is_advised"),
    [
        ({"mode": "gem", "worker_optimizer": "adam"}, True),
        ({"mode": "gem", "worker_optimizer": "adam", "gem_adaptive": True}, False),
        ({"mode": "gem", "worker_optimizer_params": {"momentum": 0.9}}, False),
        ({"mode": "downpour", "worker_optimizer": "adam"}, False),
    ],
)
def test_gem_names_what_replaces_an_adaptive_optimizer(options, is_advised):
    [warning] = Algo(**options).warnings.texts
    assert "is not used" in warning
    assert ("--gem-adaptive" in warning) == is_advised


def test_the_calls_of_its_scripts():
    digits = prepare("digits")
    files = [str(path) for path in resolve_files(digits.test_list, "--train-data")]
    data = H5Data(100)
    data.set_full_file_names([*files, ""])
    samples = data.count_data()
    builder = ModelPytorch(None, "mlp")
    manager = MPIManager(VirtualWorld(3), data, Algo(), builder, 1, files, None, synchronous=True, monitor=True)
    with pytest.raises(AttributeError, match=r"call manager.train\(\) on every rank"):
        manager.process.train()
    history = manager.train()
    assert history["arguments"]["synchronous"] and history["monitor"] and history["epochs"][0]["samples"] == samples


def test_gpus_are_dealt_to_the_workers_of_each_host(monkeypatch):
    monkeypatch.setattr("nnlo.mpi.manager.count_devices", lambda: 4)
    ranks = [SimpleNamespace(rank=rank, size=5, allgather=lambda _: list("aaaba")) for rank in range(5)]
    assert [get_device(comm, gpu_limit=2) for comm in ranks] == ["cpu", "gpu0", "gpu1", "gpu0", "gpu0"]
    assert get_device(ranks[1], gpu_limit=0) == "cpu"
