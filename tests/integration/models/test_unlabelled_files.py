"""HDF5 files need no labels if the step needs none."""

import copy

import pytest
import torch
from torch import nn

import nnlo
from nnlo.errors import DataError
from tests.support.driving import write_h5
from tests.support.hdf5 import copy_file

X = torch.randn(12, 3, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_h5("a.h5", features=X.numpy(), clean=X.relu().numpy())


def reconstruct(model, x):
    return nn.functional.mse_loss(model(x), x)


def denoise(model, batch):
    noisy, clean = batch
    return nn.functional.mse_loss(model(noisy), clean)


@pytest.mark.parametrize(
    ("names", "step", "batch"), [("features", reconstruct, X), ("features,clean", denoise, [X, X.relu()])]
)
def test_the_step_gets_the_features_alone(names, step, batch):
    model = nn.Linear(3, 3)
    plain = copy.deepcopy(model)
    history = nnlo.fit(
        model, "a.h5", copy_file("a.h5"), step=step, features_name=names, optimizer="sgd", lr=0.1, epochs=1
    )
    step(plain, batch).backward()
    torch.optim.SGD(plain.parameters(), lr=0.1).step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert history["epochs"][0]["val_loss"] == pytest.approx(step(plain, batch).item(), rel=1e-5)


@pytest.mark.parametrize("options", [{}, {"loss": "mse"}, {"step": denoise}, {"step": reconstruct, "classes": "0"}])
def test_what_needs_labels_is_refused(options):
    with pytest.raises(DataError, match=r"no dataset 'labels'.*it has clean, features"):
        nnlo.fit(nn.Linear(3, 3), "a.h5", **options)


def test_a_file_that_lacks_the_labels_of_the_others_is_named():
    write_h5("b.h5", features=X.numpy(), labels=X.numpy())
    with pytest.raises(DataError, match=r"a\.h5: has no dataset 'labels'"):
        nnlo.fit(nn.Linear(3, 3), ["a.h5", "b.h5"], step=denoise)
