"""A `Data` subclass from a model file reads the files of the drivers, and the log names what flags replace."""

import json
import subprocess
import sys
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch

import nnlo
from nnlo.cli import landscape
from nnlo.drivers import OptimizationDriver, TrainingDriver
from nnlo.errors import OptionsError
from nnlo.optimize.journal import read_trial_journal

MODEL_FILE = """
import numpy as np
import torch
import nnlo

class Scaled(nnlo.Data):
    def load_data(self, file):
        with np.load(file) as arrays:
            return arrays["x"] / 255, arrays["y"]

class Streamed(nnlo.Data):
    def generate_data(self):
        for file in self.file_names:
            x, y = Scaled.load_data(self, file)
            for start in range(0, len(x), self.batch_size):
                yield x[start : start + self.batch_size], y[start : start + self.batch_size]

class Doubled(nnlo.H5Data):
    def load_data(self, file):
        x, y = super().load_data(file)
        return 2 * x, y

class Table(nnlo.Data):
    def load_data(self, file):
        rows = np.loadtxt(file, delimiter=",")
        return rows[:, :4], rows[:, 4:]

class Simulated(nnlo.Data):
    def generate_data(self):
        yield torch.ones(self.batch_size, 4), torch.ones(self.batch_size, 1)

def with_files(data, *names):
    data.set_file_names(names)
    return data

def get_model():
    model = torch.nn.Linear(4, 1)
    torch.nn.init.constant_(model.weight, 0.1)
    torch.nn.init.zeros_(model.bias)
    return model

get_model.defaults = {"loss": "mse", "optimizer": "sgd", "lr": 0.1, "epochs": 1}
get_model.parameter_range = {"batch": [4, 8]}
"""
FILES = "--train-data a.npz --val-data b.npz"
X = np.random.default_rng(0).uniform(0, 255, (12, 4)).astype("float32")
Y = np.random.default_rng(1).normal(size=(12, 1)).astype("float32")


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.savez("a.npz", x=X[:8], y=Y[:8])
    np.savez("b.npz", x=X[8:], y=Y[8:])
    with h5py.File("scaled.h5", "w") as file:
        file.update(features=X[:8] / 255, labels=Y[:8])


def write_model(datasets, more=""):
    Path("net.py").write_text(f"{MODEL_FILE}\ndef get_datasets():\n    return {datasets}\n{more}")


def train(flags):
    TrainingDriver.train(f"--model net.py --trial-name t {flags}".split())


def train_plainly(batch):
    """The model of a plain loop over a.npz, and its loss on b.npz."""
    namespace = {}
    exec(MODEL_FILE, namespace)
    model = namespace["get_model"]()
    x = torch.tensor(X / 255)
    y = torch.tensor(Y)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for start in range(0, 8, batch):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x[start : start + batch]), y[start : start + batch]).backward()
        optimizer.step()
    return model, torch.nn.functional.mse_loss(model(x[8:]), y[8:]).item()


@pytest.mark.parametrize(
    ("datasets", "more", "flags", "batch"),
    [
        ("Scaled(8), None", "", FILES, 8),
        ("Scaled(8), Scaled(2)", "", f"{FILES} --batch 4 --no-shuffle --cache-data cache", 4),
        ("Scaled(8)", "get_train = lambda: ['a.npz']\nget_val = lambda: 'b.npz'", "", 8),
        ("with_files(Scaled(8), 'a.npz'), with_files(Scaled(8), 'b.npz')", "", "", 8),
        ("with_files(Scaled(8), 'b.npz'), 'b.npz'", "", "--train-data a.npz", 8),
        ("Streamed(8), None", "", f"{FILES} --batch 4", 4),
        ("(np.load('a.npz')['x'] / 255, np.load('a.npz')['y']), Scaled(8)", "", "--val-data b.npz", 8),
    ],
)
def test_it_trains_and_validates_like_a_plain_loop(datasets, more, flags, batch):
    write_model(datasets, more)
    train(f"--split-batches {flags}")
    model, val_loss = train_plainly(batch)
    torch.testing.assert_close(torch.load("net_t_weights.pt")["weight"], model.weight.detach())
    history = json.loads(Path("net_t_history.json").read_text())
    assert history["epochs"][-1]["val_loss"] == pytest.approx(val_loss, rel=1e-5)


@pytest.mark.parametrize("kind", ["Scaled", "Streamed"])
def test_an_evaluation_needs_no_training_files(kind, capsys):
    write_model(f"{kind}(8), None")
    model, val_loss = train_plainly(8)
    torch.save(model.state_dict(), "plain.pt")
    train("--evaluate plain.pt --val-data b.npz")
    assert float(capsys.readouterr().out.split()[2]) == pytest.approx(val_loss, rel=1e-3)


def test_a_prediction_and_a_landscape_go_through_load_data():
    write_model("Scaled(3), None")
    model, _ = train_plainly(8)
    torch.save(model.state_dict(), "plain.pt")
    train("--weights plain.pt --predict a.npz")
    with h5py.File("a_predictions.h5") as file:
        torch.testing.assert_close(torch.tensor(file["predictions"][:]), model(torch.tensor(X[:8] / 255)).detach())
    analysis, _ = landscape._prepare(f"--model net.py --weights plain.pt {FILES}".split())
    assert type(analysis.manager.job.data).__name__ == "Scaled"


@pytest.mark.parametrize(("kind", "file"), [("Doubled", "new.h5"), ("Table", "new.csv")])
def test_a_prediction_reads_a_single_file_without_labels(kind, file):
    write_model(f"{kind}(3), None")
    model, _ = train_plainly(8)
    torch.save(model.state_dict(), "plain.pt")
    np.savetxt("new.csv", X, delimiter=",")
    with h5py.File("new.h5", "w") as handle:
        handle["features"] = X / 2
    train(f"--weights plain.pt --predict {file}")
    with h5py.File("new_predictions.h5") as handle:
        torch.testing.assert_close(torch.tensor(handle["predictions"][:]), model(torch.tensor(X)).detach())


def predict_for_raw_rows():
    """The predictions of the trained weights for a file of X, and the outputs for the training's scale of X."""
    with h5py.File("raw.h5", "w") as file:
        file["features"] = X
    train("--weights net_t_weights.pt --predict raw.h5")
    weights = torch.load("net_t_weights.pt")
    with h5py.File("raw_predictions.h5") as file:
        return torch.tensor(file["predictions"][:]), torch.tensor(X / 255) @ weights["weight"].T + weights["bias"]


@pytest.mark.parametrize(
    "fix", ["get_features = lambda: ('features', lambda x: x / 255)", "predict_step = lambda model, x: model(x / 255)"]
)
def test_a_prediction_needs_the_preparation_of_a_dataset(fix):
    datasets = "torch.utils.data.StackDataset(np.load('a.npz')['x'] / 255, np.load('a.npz')['y']), None"
    write_model(datasets)
    train("")
    with pytest.raises(OptionsError, match=r"cannot tell how get_datasets\(\) .* prepares the features"):
        predict_for_raw_rows()
    write_model(datasets, fix)
    torch.testing.assert_close(*predict_for_raw_rows())


def test_a_prediction_is_refused_if_its_reader_cannot_be_made():
    write_model("Scaled(8), None")
    train(FILES)
    write_model("Scaled(np.load('elsewhere.npy')), None")
    with pytest.raises(OptionsError, match=r"get_datasets\(\) fails .*elsewhere.npy.*get_features"):
        predict_for_raw_rows()


def test_a_prediction_takes_files_as_they_are_if_the_training_did():
    write_model("Simulated(8), None")
    train("--train-data scaled.h5 --split-batches")
    train("--weights net_t_weights.pt --predict scaled.h5")
    with h5py.File("scaled_predictions.h5") as file:
        expected = train_plainly(8)[0](torch.tensor(X[:8] / 255)).detach()
        torch.testing.assert_close(torch.tensor(file["predictions"][:]), expected)


@pytest.mark.parametrize(
    ("datasets", "line"),
    [
        ("Simulated(8), None", "--train-data replaces get_datasets() of model file 'net.py'"),
        ("np.load('elsewhere.npz')", "get_datasets() fails, so --train-data is read without a nnlo.Data"),
    ],
)
def test_files_replace_other_data(datasets, line, capsys):
    write_model(datasets)
    train("--train-data scaled.h5 --split-batches")
    torch.testing.assert_close(torch.load("net_t_weights.pt")["weight"], train_plainly(8)[0].weight.detach())
    assert "".join(capsys.readouterr()).count(line) == 1


@pytest.mark.parametrize(
    ("more", "flags", "line"),
    [
        ("", "--batch 4", "--batch replaces the batch_size 8 of the Scaled"),
        ("", "--lr 0.5", "--lr replaces the default lr=0.1"),
        ("", "--train-data b.npz", "--train-data replaces the files of the Scaled"),
        ("get_val = lambda: 'gone.npz'", "--val-data b.npz", "--val-data replaces get_val()"),
        ("get_val = lambda: 'gone.npz'", "--train-split 0.5", "--train-split replaces get_val()"),
        ("get_optimizer = lambda model: None", "--optimizer sgd", "--optimizer replaces get_optimizer()"),
    ],
)
def test_the_log_names_what_a_flag_replaces(more, flags, line, capsys):
    write_model("with_files(Scaled(8), 'a.npz')", more)
    train(f"--epochs 1 {flags}")
    lines = [text for text in "".join(capsys.readouterr()).splitlines() if " replaces " in text]
    assert len(lines) == 1
    assert lines[0].endswith(f"{line} of model file 'net.py'")


@pytest.mark.slow
def test_a_model_file_without_a_data_does_not_load_its_datasets_for_other_files():
    """In a process of its own, in which no subclass of `Data` exists."""
    Path("net.py").write_text(
        "import torch\nget_model = lambda: torch.nn.Linear(4, 1)\nget_datasets = lambda: open('loaded', 'w')\n"
    )
    flags = ["--model", "net.py", "--train-data", "scaled.h5", "--loss", "mse", "--epochs", "1"]
    subprocess.run([sys.executable, "-m", "nnlo.drivers.TrainingDriver", *flags], check=True)
    assert not Path("loaded").exists()


def test_validation_files_do_not_advance_a_generator():
    counted = """
class Counted(nnlo.Data):
    passes = []
    def generate_data(self):
        self.passes.append(None)
        yield torch.full((8, 4), len(self.passes) / 10), torch.ones(8, 1)
"""
    write_model("Counted(8), None", counted)
    train("--overwrite")
    alone = torch.load("net_t_weights.pt")
    train("--overwrite --val-data scaled.h5")
    torch.testing.assert_close(torch.load("net_t_weights.pt"), alone)


def test_a_generator_without_files_warns_of_a_batch_size():
    write_model("Simulated(8), None")
    train("--batch 4")
    history = json.loads(Path("net_t_history.json").read_text())
    assert history["train_samples"] == 8
    assert "--batch has no effect, since the Simulated has a batch_size of its own: drop it" in history["warnings"]


def test_a_function_for_the_features_still_reads_the_files_of_the_flag():
    """As in version 0.6.0, which did not call get_datasets() then."""
    with h5py.File("raw.h5", "w") as file:
        file.update(features=X[:8], labels=Y[:8])
    write_model("nnlo.H5Data(8), None", "get_features = lambda: ('features', lambda x: x / 255)")
    train("--train-data raw.h5 --batch 8 --split-batches")
    torch.testing.assert_close(torch.load("net_t_weights.pt")["weight"], train_plainly(8)[0].weight.detach())


def test_a_function_for_the_features_that_the_reader_does_not_use_gets_a_warning():
    write_model("with_files(nnlo.H5Data(8), 'scaled.h5'), None", "get_features = lambda: ('features', abs)")
    train("")
    [warning] = json.loads(Path("net_t_history.json").read_text())["warnings"]
    assert warning.startswith("get_features() has no effect, since the H5Data of get_datasets() reads the files")


def test_a_search_varies_its_batch_size_and_notices_another_load_data():
    write_model("Scaled(8), None")
    flags = (
        f"--model net.py {FILES} --split-batches --no-shuffle --hyper-opt grid --block-size 1 --checkpoint s".split()
    )
    OptimizationDriver.search(flags)
    trials = read_trial_journal(Path("s")).trials
    values = {trial.parameters["batch"]: trial.figure for trial in trials}
    assert values == pytest.approx({batch: train_plainly(batch)[1] for batch in (4, 8)}, rel=1e-5)
    Path("net.py").write_text(Path("net.py").read_text().replace("/ 255", "/ 128"))
    with pytest.raises(OptionsError, match="returns other training data"):
        OptimizationDriver.search([*flags, "--opt-restore"])


def test_fit_reads_the_files_of_set_file_names():
    namespace = {}
    exec(MODEL_FILE, namespace)
    model = namespace["get_model"]()
    data = namespace["with_files"](namespace["Scaled"](8), "a.npz")
    history = nnlo.fit(model, data, "b.npz", loss="mse", optimizer="sgd", lr=0.1, epochs=1, split_batches=True)
    assert history["epochs"][-1]["val_loss"] == pytest.approx(train_plainly(8)[1], rel=1e-5)
