"""A named mode keeps the learning rate of the user's optimizer or model file."""

from functools import partial

import pytest
import torch
from torch import nn

import nnlo
from nnlo.cli.training import command
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.resolve.training import build_manager

MOMENTUM = {"optimizer": "sgd", "lr": 0.05, "momentum": 0.9}
BATCHES = 14
X = torch.tensor([[1.0, -2.0]], dtype=torch.float64).repeat(BATCHES, 1)
Y = torch.ones(BATCHES, 1, dtype=torch.float64)


def linear():
    torch.manual_seed(0)
    return nn.Linear(2, 1).double()


def fit(comm, model=None, **options):
    options = {"batch": 1, "loss": "mse", "epochs": None if "rounds" in options else 2, "seed": 0, **options}
    return nnlo.fit(model or linear(), (X, Y), comm=comm, verbose=False, **options)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.02)


@pytest.mark.parametrize("mode", ["local", "easgd"])
@pytest.mark.parametrize("optimizer", [sgd, partial(torch.optim.SGD, lr=0.02)], ids=["function", "partial"])
def test_workers_keep_the_rate_of_a_users_sgd(mode, optimizer):
    assert fit(VirtualWorld(3), mode=mode, optimizer=optimizer)["epochs"][-1]["lr"] == 0.02


def test_elastic_momentum_refuses_a_function_whatever_its_name():
    with pytest.raises(OptionsError, match="would not use your optimizer"):
        fit(VirtualWorld(3), mode="easgd", optimizer=sgd, elastic_momentum=0.9)


@pytest.mark.parametrize("defaults", [MOMENTUM, {"optimizer": "adam", "lr": 0.05}])
def test_the_rate_of_a_model_file_is_the_users(defaults, tmp_path):
    path = tmp_path / "net.py"
    path.write_text(
        "import torch\n"
        "def get_model(): return torch.nn.Linear(2, 2)\n"
        "def get_datasets(): return (torch.randn(16, 2), torch.arange(16) % 2), None\n"
        f"get_model.defaults = {defaults}\n"
    )
    line = command()
    options = line.parse(["--model", str(path), "--batch", "2", "--epochs", "2"])
    history = build_manager(line, options, VirtualWorld(5), output=None, verbose=False).train()
    assert history["epochs"][-1]["lr"] == MOMENTUM["lr"]


def test_validations_count_batches():
    history = fit(VirtualWorld(3), mode="downpour", lr=0.01, val_data=(X, Y), validate_every=4, epochs=1)
    assert [entry["samples"] for entry in history["validations"]] == [4, 8, 12, 14]
