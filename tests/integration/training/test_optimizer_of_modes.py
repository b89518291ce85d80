"""Modes without an optimizer on the master train with the user's optimizer, or say that they do not."""

import shlex

import pytest
import torch

import nnlo
from nnlo import Algo, ModelBuilder, MPIManager
from nnlo.comm.virtual import VirtualWorld
from nnlo.drivers import TrainingDriver
from nnlo.errors import OptionsError
from nnlo.resolve.training import build_manager, training_options

X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
DATA = torch.utils.data.TensorDataset(X, (X.sum(1) > 0).long())
MODEL_FILE = """
import torch

def get_model():
    return torch.nn.Linear(4, 2)

def get_datasets():
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    return (x, (x.sum(1) > 0).long()), None
"""
ADAM = 'get_model.defaults = {"optimizer": "adam", "lr": 0.02}'
FUNCTION = "def get_optimizer(model):\n    return torch.optim.Adam(model.parameters(), lr=0.02)"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def train(tmp_path):
    """Trains a model file that ends with `ending`; returns the weights and the warnings about optimizers."""

    def train(ending, workers=2, **options):
        path = tmp_path / f"net{len(list(tmp_path.glob('*.py')))}.py"
        path.write_text(f"{MODEL_FILE}\n{ending}\n")
        option_set = training_options()
        options = option_set.checked({"model": str(path), "batch": 4, "epochs": 1, **options})
        manager = build_manager(option_set, options, VirtualWorld(1 + workers), output=None)
        history = manager.train()
        return manager.model.weight, [text for text in history.get("warnings", ()) if "does not use" in text]

    return train


class Net(ModelBuilder):
    def build_model(self):
        return torch.nn.Linear(4, 2)


def manage(algo):
    data = torch.utils.data.DataLoader(DATA, batch_size=4)
    manager = MPIManager(VirtualWorld(3), data, algo, Net(), 1, None, None)
    manager.train()
    return manager.model.weight


@pytest.mark.parametrize("mode", ["easgd", "local"])
def test_the_optimizer_of_an_algo_is_that_of_the_workers(mode):
    expected = manage(Algo(mode=mode, worker_optimizer="adam", worker_optimizer_params={"lr": 0.02}))
    assert torch.equal(manage(Algo("adam", lr=0.02, mode=mode)), expected)
    assert not torch.equal(manage(Algo("sgd", lr=0.02, mode=mode)), expected)


def test_sgd_by_name_keeps_the_rate_of_the_mode():
    assert Algo("sgd", mode="easgd").algorithm.rate == 0.1


@pytest.mark.parametrize("mode", ["easgd", "local"])
def test_the_flag_optimizer_is_that_of_the_workers(mode, train):
    expected, _ = train(FUNCTION, mode=mode)
    weights, warnings = train(ADAM, mode=mode, optimizer="adam", lr=0.02)
    torch.testing.assert_close(weights, expected)
    assert warnings == []


def test_two_optimizers_for_the_workers_are_refused(train):
    with pytest.raises(OptionsError, match="--optimizer and --worker-optimizer both name"):
        train("", mode="easgd", optimizer="adam", worker_optimizer="sgd")


@pytest.mark.parametrize(
    ("ending", "options", "flags"),
    [
        (ADAM, {"mode": "easgd"}, "--worker-optimizer adam --worker-optimizer-params lr=0.02"),
        (ADAM, {"mode": "local"}, "--worker-optimizer adam --worker-optimizer-params lr=0.02"),
        (ADAM, {"mode": "easgd", "optimizer": "adam"}, "--worker-optimizer adam --worker-optimizer-params lr=0.02"),
        (ADAM, {"mode": "gem"}, "--gem-adaptive --gem-lr 0.002"),
        ('get_model.defaults = {"learning_rate": 0.5}', {"mode": "easgd"}, "--worker-optimizer-params lr=0.5"),
        (
            'get_model.defaults = {"optimizer": "momentum", "lr": 0.5}',
            {"mode": "gem"},
            "--gem-lr 0.5 --gem-momentum 0.9",
        ),
        ('get_model.defaults = {"mode": "easgd", "optimizer": "adam"}', {}, "--worker-optimizer adam"),
    ],
)
def test_unused_defaults_get_a_warning_and_change_nothing(ending, options, flags, train):
    weights, (warning,) = train(ending, **options)
    assert warning.endswith(flags)
    assert torch.equal(weights, train("", **{"mode": "easgd", **options})[0])


@pytest.mark.parametrize("mode", ["easgd", "gem"])
def test_the_advised_flags_end_the_warning(mode, train, tmp_path):
    ending = 'get_model.defaults = {"optimizer": "adam", "optimizer_params": {"lr": 0.02, "betas": (0.5, 0.9)}}'
    _, (warning,) = train(ending, mode=mode)
    flags = shlex.split(warning.partition(", give ")[2])
    with pytest.raises(SystemExit, match="0"):
        TrainingDriver.main(["--model", "net0.py", "--mode", mode, "--epochs", "1", "--trial-name", "a", *flags])
    assert "does not use" not in (tmp_path / "net0_a_history.json").read_text()


@pytest.mark.parametrize(
    ("ending", "options"),
    [
        ("", {"mode": "easgd"}),
        (ADAM, {"mode": "downpour"}),
        (ADAM, {"mode": "easgd", "worker_optimizer": "sgd"}),
        (ADAM, {"mode": "easgd", "elastic_lr": 0.05}),
        (ADAM, {"mode": "gem", "gem_lr": 0.05}),
        (ADAM, {"mode": "easgd", "workers": 8}),  # the scale takes the file's optimizer
        (ADAM, {"mode": "gem", "workers": 8}),
        (FUNCTION, {"mode": "easgd"}),
        ('get_model.defaults = {"optimizer": "sgd", "lr": 0.1}', {"mode": "easgd"}),
        ('get_model.defaults = {"optimizer": "adam", "worker_optimizer": "rmsprop"}', {"mode": "easgd"}),
    ],
)
def test_an_optimizer_that_is_used_or_replaced_gets_no_warning(ending, options, train):
    assert train(ending, **options)[1] == []


def test_gem_takes_a_model_with_get_optimizer_and_warns(train):
    weights, (warning,) = train(FUNCTION, mode="gem", gem_lr=0.05)
    assert "get_optimizer()" in warning and "--gem-lr" in warning
    assert torch.equal(weights, train("", mode="gem", gem_lr=0.05)[0])


def test_a_search_over_modes_says_once_which_lose_the_optimizer(caplog):
    space = {"mode": ["downpour", "easgd", "gem"]}
    options = {"optimizer": "adam", "batch": 16, "epochs": 1, "hyper_opt": "grid"}
    nnlo.search(lambda: torch.nn.Linear(4, 2), space, DATA, DATA, **options)
    (warning,) = [text for text in caplog.messages if "do not use" in text]
    assert warning.startswith("runs with mode='gem' do not use `optimizer`: for them, give `gem_lr`")
