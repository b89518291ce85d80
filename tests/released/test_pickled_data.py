"""A `Data` that a release has pickled keeps its file names, and trains as a new one does."""

import pickle

import numpy as np
import pytest
import torch

import nnlo
from tests.released.npz_data import FILES, FOLDER, NpzData, make_data


def train(data):
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 2)
    history = nnlo.fit(model, data, epochs=1, seed=0, verbose=False)
    assert history["train_samples"] == 20
    return model.weight


@pytest.mark.parametrize("release", ["0.10.0", "0.11.0"])
def test_a_pickled_data_trains_on_its_files(release, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number, name in enumerate(FILES):
        np.savez(name, x=np.random.default_rng(number).normal(size=(10, 3)), y=np.arange(10) % 2)
    data = pickle.loads((FOLDER / f"{release}.pickle").read_bytes())
    assert torch.equal(train(data), train(make_data()))
    assert data.file_names == FILES


def test_a_private_list_of_a_subclass_is_not_taken_for_that_of_a_release():
    data = NpzData(5)
    data._file_names = FILES
    assert pickle.loads(pickle.dumps(data)).file_names == []
