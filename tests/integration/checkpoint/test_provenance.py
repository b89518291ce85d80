"""Stored state knows its model, loss and data, and a data file must not change during a run."""

from __future__ import annotations

import os
import runpy
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import nnlo
from nnlo.cli.predict import write_predictions
from nnlo.cli.training import command
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.h5 import H5Data
from nnlo.data.schema import Schema
from nnlo.errors import DataError, NnloError, OptionsError
from nnlo.resolve.training import build_manager
from nnlo.storage.io.weights import copy_state_dict, save_safetensors, set_provenance
from tests.support.driving import write_h5
from tests.support.hdf5 import copy_file

X = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
MODEL_FILE = """
from torch import nn

def get_model(activation="ReLU", width=3):
    frozen = nn.Linear(4, width).requires_grad_(False)
    return nn.Sequential(frozen, nn.BatchNorm1d(width), getattr(nn, activation)(), nn.Linear(width, 2))
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(MODEL_FILE)
    write_h5("d.h5", features=X.numpy(), labels=Y.numpy())
    copy_file("d.h5")


def parse(flags):
    return command().parse(["--model", "net.py", "--batch", "10", "--overwrite", *flags.split()])


def manager(flags, comm=None):
    options = parse(f"--train-data d.h5 --val-data copy_d.h5 --trial-name t --checkpoint cp --restore auto {flags}")
    return build_manager(command(), options, comm, verbose=False)


def predict(flags):
    [path] = write_predictions(command(), parse(f"--predict d.h5 {flags}"), VirtualWorld(2))
    with h5py.File(path) as file:
        return torch.from_numpy(file["predictions"][:])


def test_other_model_params_are_refused_and_defaults_may_be_spelled_out(caplog):
    manager("--epochs 1").train()
    with pytest.raises(OptionsError, match="had --model-params activation='ReLU', and this run has activation='Tanh'"):
        manager("--epochs 2 --model-params activation=Tanh").train()
    manager("--epochs 2 --model-params activation=ReLU", VirtualWorld(3)).train()
    assert "the saved run had" not in caplog.text


@pytest.mark.sampled(1)
@pytest.mark.parametrize("flags", ["--ema 0.5", "--mode allreduce --weights first.pt", "--mode dsgd"])
def test_predict_and_evaluate_take_stored_params_and_weights(flags, caplog):
    model = runpy.run_path("net.py")["get_model"]("Tanh", 5).eval()
    torch.save(model.state_dict(), "first.pt")
    training = manager(f"--epochs 1 --seed 7 --model-params activation=Tanh,width=5 {flags}", VirtualWorld(3))
    training.train()
    model.load_state_dict(torch.load("net_t_weights.pt"))
    for source in ("--weights net_t_weights.pt", "--weights net_t_weights.safetensors", "--restore cp"):
        torch.testing.assert_close(predict(source), model(X))
    loss = nn.functional.cross_entropy(model(X), Y).item()
    assert manager("--evaluate").evaluate()["val_loss"] == pytest.approx(loss, rel=1e-5)
    assert "was trained with" not in caplog.text
    Path("other.py").write_text(MODEL_FILE.replace("getattr(nn, activation)", "nn.GELU"))
    for source in ("--weights net_t_weights.safetensors", "--restore cp"):
        caplog.clear()
        predict(f"--model other.py {source}")
        assert "was trained with the layer Tanh() where this model has GELU" in caplog.text
    assert not torch.allclose(predict("--restore cp --model-params activation=ReLU"), model(X))
    assert "was trained with --model-params activation='Tanh', not activation='ReLU'" in caplog.text
    with pytest.raises(NnloError, match=r"other shapes or frozen weights|does not fit the model"):
        predict("--restore cp --model-params width=4")
    with pytest.raises(DataError, match="no checkpoint there"):
        predict("--restore nowhere")


class Stream(IterableDataset):
    def __init__(self, x):
        self.x = x

    def __iter__(self):
        return zip(self.x, Y, strict=True)


class Noisy(TensorDataset):
    def __getitem__(self, row):
        x, y = super().__getitem__(row)
        return x + np.random.default_rng().normal(), y


def as_file(x):
    write_h5("d.h5", features=x.numpy(), labels=Y.numpy())
    return "d.h5"


KINDS = {
    "file": as_file,
    "arrays": lambda x: (x, Y),
    "dataset": lambda x: list(zip(x, Y, strict=True)),
    "stream": Stream,
}


def fit(data, epochs, activation=nn.ReLU, **options):
    model = nn.Sequential(nn.Linear(4, 2), activation())
    nnlo.fit(model, data, epochs=epochs, batch=10, checkpoint="cp", restore="auto", verbose=False, **options)


@pytest.mark.parametrize("kind", KINDS)
def test_other_samples_are_warned_of(kind, caplog):
    fit(KINDS[kind](X), 1)
    fit(KINDS[kind](X.clone()), 2)
    assert "the saved run had" not in caplog.text
    fit(KINDS[kind](X.flip(0)), 3)
    assert "other training data" in caplog.text


def test_a_script_says_that_it_resumes_unless_it_is_quiet(capsys, caplog):
    caplog.set_level("WARNING", logger="nnlo")
    fit((X, Y), 1)
    fit((X, Y), 2)
    assert "goes on" not in capsys.readouterr().err
    model = nn.Sequential(nn.Linear(4, 2), nn.ReLU())
    nnlo.fit(model, (X, Y), epochs=3, batch=10, checkpoint="cp", restore="auto")
    assert "nnlo: goes on from checkpoint cp/000002: epoch 2, step " in capsys.readouterr().err


def test_fit_notices_the_layers_and_the_loss_but_no_augmentation(caplog):
    fit(Noisy(X, Y), 1, loss=nn.CrossEntropyLoss())
    with pytest.raises(OptionsError, match=r"the layer ReLU\(\), and this run has Tanh\(\)"):
        fit(Noisy(X, Y), 2, nn.Tanh)
    fit(Noisy(X, Y), 2, loss=nn.CrossEntropyLoss(label_smoothing=0.1))
    assert "label_smoothing=0.1" in caplog.text
    assert "other training data" not in caplog.text


def test_a_loop_of_the_user_has_a_provenance_too(caplog):
    def train(x, epochs):
        with nnlo.init(checkpoint="cp", restore="auto", verbose=False) as run:
            model = nn.Linear(4, 2)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            model, optimizer, loader = run.prepare(model, optimizer, DataLoader(TensorDataset(x, Y), 10))
            for _ in run.epochs(epochs):
                for inputs, labels in loader:
                    optimizer.zero_grad()
                    run.backward(nn.functional.cross_entropy(model(inputs), labels))
                    optimizer.step()

    train(X, 1)
    train(X, 2)
    assert "the saved run had" not in caplog.text
    train(-X, 3)
    assert "other training data" in caplog.text


def test_the_same_weights_give_the_same_file():
    model = nn.Linear(2, 2)
    set_provenance(model, {"model": 'a "näme"'})
    contents = set()
    for _ in range(12):
        save_safetensors(copy_state_dict(model), Path("w"))
        contents.add(Path("w").read_bytes())
    assert len(contents) == 1


@pytest.mark.parametrize("change", ["truncated", "rewritten"])
def test_a_file_that_changes_while_it_is_open_is_a_bad_file(change):
    data = H5Data(10)
    data.schema = Schema("d.h5", data.inspect_file("d.h5")[1], data.describe_file("d.h5"))
    os.utime("d.h5", (0, 0))
    data.schema.stamps.add("d.h5")
    data.read_rows("d.h5", 0, 10)
    with open("d.h5", "r+b") as file:
        file.write(b"\x89")
        if change == "truncated":
            file.truncate(2100)
    with pytest.raises(DataError, match=f"d.h5: cannot be read: it was {change} during the run"):
        data.read_rows("d.h5", 10, 20)
    data.close_files()


def test_a_file_that_is_cut_after_the_inspection_ends_the_run():
    class Cut(nnlo.Callback):
        def on_train_begin(self, logs):
            os.truncate("d.h5", 2100)

    with pytest.raises(NnloError, match="truncated"):
        nnlo.fit(nn.Linear(4, 2), "d.h5", epochs=1, callbacks=[Cut()], verbose=False)
