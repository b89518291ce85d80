"""`nnlo.fit` as a notebook uses it, and `get_datasets()` of a model file."""

from __future__ import annotations

import copy
import json
import subprocess
import sys

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.cli.training import command
from nnlo.drivers import ExperimentDriver
from nnlo.errors import OptionsError
from nnlo.resolve.training import build_manager
from tests.support.driving import write_h5
from tests.support.hdf5 import copy_file
from tests.support.model_files import MODEL_FILE

X = torch.randn(12, 5, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
QUIET = {"optimizer": "sgd", "lr": 0.1, "epochs": 2, "verbose": False}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("kind", ["arrays", "dataset", "loader", "file"])
def test_a_second_call_goes_on_from_the_first(kind, tmp_path):
    write_h5("a.h5", features=X.numpy(), labels=Y.numpy())
    dataset = TensorDataset(X, Y)
    data = {"arrays": (X, Y), "dataset": dataset, "loader": DataLoader(dataset, 12), "file": "a.h5"}[kind]
    model = nn.Linear(5, 3)
    weight = model.weight
    expected = copy.deepcopy(model)
    optimizer = torch.optim.SGD(expected.parameters(), lr=0.1)
    for _ in range(4):
        optimizer.zero_grad()
        nn.functional.cross_entropy(expected(X), Y).backward()
        optimizer.step()
    random_state = torch.get_rng_state()
    nnlo.fit(model, data, **QUIET)
    history = nnlo.fit(model, data, copy_file(data) if kind == "file" else data, **QUIET)
    torch.testing.assert_close(model.state_dict(), expected.state_dict())
    assert history["epochs"][-1]["val_loss"] == pytest.approx(nn.functional.cross_entropy(model(X), Y).item())
    assert model.weight is weight
    assert torch.equal(torch.get_rng_state(), random_state)
    assert [path.name for path in tmp_path.iterdir() if path.name != "copy_a.h5"] == ["a.h5"]


@pytest.mark.parametrize(("options", "batch"), [({}, 3), ({"batch": 4}, 4)])
def test_a_loader_gives_the_batch_size_unless_the_option_does(options, batch):
    history = nnlo.fit(nn.Linear(5, 3), DataLoader(TensorDataset(X, Y), 3), **QUIET, **options)
    assert history["epochs"][0]["updates"] == 12 // batch
    assert history["arguments"]["batch"] == batch


@pytest.mark.parametrize("mode", ["easgd", "local"])
def test_an_optimizer_class_becomes_that_of_the_workers(mode):
    history = nnlo.fit(nn.Linear(5, 3), (X, Y), mode=mode, **QUIET | {"optimizer": torch.optim.AdamW, "lr": 0.03})
    assert history["arguments"]["worker_optimizer"].lower().endswith("adamw")
    assert history["epochs"][0]["lr"] == 0.03


def test_files_are_written_if_asked_for(tmp_path, monkeypatch):
    monkeypatch.setattr("nnlo.reporting.files.draw_curves", lambda history, path: False)
    model = nn.Linear(5, 3)
    history = nnlo.fit(model, (X, Y), output=tmp_path, trial_name="a", **QUIET)
    torch.testing.assert_close(torch.load("Linear_a_weights.pt"), model.state_dict())
    assert len(json.loads((tmp_path / "Linear_a_history.json").read_text())["epochs"]) == len(history["epochs"])


def test_a_lazy_model_gets_its_shapes():
    model = nn.Sequential(nn.LazyLinear(4), nn.LazyBatchNorm1d(), nn.Linear(4, 3))
    history = nnlo.fit(model, (X, Y), (X, Y), **QUIET)
    loss = nn.functional.cross_entropy(model.eval()(X), Y).item()
    assert history["epochs"][-1]["val_loss"] == pytest.approx(loss)


class Remembering(nn.Linear):
    def __init__(self):
        super().__init__(5, 3)
        self.register_buffer("sums", torch.zeros(0))
        self.register_buffer("steps", torch.zeros(()), persistent=False)
        self.register_buffer("mixing", torch.eye(3).to_sparse())

    def forward(self, x):
        self.sums = torch.cat([self.sums, x.sum()[None]])
        self.steps += 1
        return (self.mixing @ super().forward(x).T).T


def test_buffers_of_any_kind_arrive_in_the_model(request):
    if request.config.getoption("--device") == "standin":
        pytest.skip("the stand-in has no sparse tensors")
    model = Remembering()
    nnlo.fit(model, (X, Y), **QUIET)
    torch.testing.assert_close(model.sums, X.sum().repeat(2))
    assert model.steps == 2


def test_an_experiment_takes_the_data_of_a_model_file(tmp_path, capsys):
    (tmp_path / "net.py").write_text(MODEL_FILE)
    settings = "{name: e, workers: 2, model: net.py, batch: 5, epochs: 1, show: val_loss, writeout: false}"
    (tmp_path / "e.yaml").write_text(f"experiment: {settings}\nruns:\n  - {{name: a, mode: allreduce}}\n")
    with pytest.raises(SystemExit) as left:
        ExperimentDriver.main(["e.yaml", "--virtual"])
    assert left.value.code == 0
    assert "a: val_loss " in capsys.readouterr().out


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        ([(X, Y)], {"epoch": 3}, "did you mean epochs"),
        ([(X, Y)], {"dry_run": True}, "dry_run is an option of TrainingDriver"),
        ([(X, Y)], {"dataset": "digits"}, "dataset is an option of TrainingDriver"),
        ([(X, Y)], {"elastic_force": 0.5}, "not read by mode='split', but by easgd"),
        ([X, Y], {}, r"give \(x, y\)"),
    ],
)
def test_wrong_use_is_refused(data, options, message):
    with pytest.raises(OptionsError, match=message):
        nnlo.fit(nn.Linear(5, 3), *data, **options)


def test_every_rank_gets_the_same_random_split_from_a_model_file(tmp_path):
    (tmp_path / "net.py").write_text(MODEL_FILE)
    options = command().parse(["--model", "net.py", "--epochs", "1", "--batch", "5"])
    first, second = (build_manager(command(), options, None, output=None, verbose=False) for _ in range(2))
    history = first.train()
    assert (history["train_samples"], history["val_samples"]) == (20, 10)
    assert second.train()["epochs"][0]["val_loss"] == history["epochs"][0]["val_loss"]


@pytest.mark.slow
def test_a_single_process_imports_only_what_it_needs(tmp_path):
    program = (
        "import sys, nnlo; assert 'torch' not in sys.modules; import torch\n"
        "model = torch.nn.Linear(2, 2); x = torch.randn(4, 2)\n"
        "nnlo.fit(model, (x, x.argmax(1)), epochs=1); nnlo.predict(model, x)\n"
        "model = torch.nn.Linear(2, 2)\n"
        "nnlo.fit(model, (x, x.argmax(1)), epochs=1, split_batches=True, train_split=0.5, checkpoint='saved')\n"
        "needless = sys.modules.keys() & {'mpi4py', 'sympy', 'nnlo.loop', 'nnlo.optimize'}\n"
        "assert not needless, needless\n"
        "import typing; from nnlo.api import SearchResult, search\n"
        "assert search is nnlo.search and typing.get_type_hints(search)['return'] is SearchResult"
    )
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path).returncode == 0
