"""An old torch can be made to run the code of a .pt file, so nnlo gives it none."""

from copy import deepcopy

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import nnlo
from nnlo.errors import DataError
from nnlo.model.weight_files import load_weights, read_provenance
from nnlo.tensors import pt_files

SAFE_TORCH = pt_files.SAFE_TORCH  # read before conftest.py lowers it
DATA = torch.eye(2), torch.arange(2)


@pytest.fixture(autouse=True)
def loaded_files(monkeypatch, tmp_path):
    """Pretend that torch is too old; returns the paths that `torch.load` gets."""
    paths = []
    load = torch.load

    def record(file, **options):
        if not hasattr(file, "read"):
            paths.append(file)
        return load(file, **options)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(pt_files, "SAFE_TORCH", SAFE_TORCH)
    monkeypatch.setattr(torch, "__version__", "2.9.1+cpu")
    monkeypatch.setattr(torch, "load", record)
    return paths


def test_a_pickled_file_is_refused_below_torch_2_10(tmp_path, monkeypatch, loaded_files):
    saved = nn.Linear(2, 2)
    model = nn.Linear(2, 2)
    torch.save(saved.state_dict(), "w.pt")
    with pytest.raises(DataError, match=r"w\.pt' is not loaded.*it: install torch 2\.10 or later$"):
        load_weights(model, tmp_path / "w.pt")
    save_file(saved.state_dict(), "w.safetensors")
    with pytest.raises(DataError, match=r"give '.*w\.safetensors', or install torch 2\.10"):
        nnlo.fit(model, DATA, epochs=1, batch=2, weights="w.pt")
    assert read_provenance(tmp_path / "w.pt") == {}
    assert loaded_files == []
    monkeypatch.setattr(torch, "__version__", "2.10.0+cpu")
    load_weights(model, tmp_path / "w.pt")
    assert torch.equal(model.weight, saved.weight)


def make_tied_model():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    model[1].weight = model[0].weight
    return model


@pytest.mark.slow
def test_a_finished_search_gives_its_best_model_again(loaded_files):
    def search():
        options = {"epochs": 1, "batch": 2, "checkpoint": "cp", "opt_restore": True}
        return nnlo.search(make_tied_model, {"lr": [0.1]}, DATA, DATA, **options).best_model

    first = deepcopy(search().state_dict())
    torch.testing.assert_close(search().state_dict(), first, rtol=0, atol=0)
    assert loaded_files == []
