"""What a verbose run says about itself, as a script sees it."""

import pytest
import torch

import nnlo
from nnlo import Algo, ModelBuilder, MPIManager
from nnlo.comm.virtual import VirtualWorld
from nnlo.reporting import advice
from nnlo.reporting.profiling import timeline

DATA = torch.utils.data.TensorDataset(torch.ones(64, 2), torch.ones(64, 1))


class Net(ModelBuilder):
    def build_model(self):
        return torch.nn.Linear(2, 1)


@pytest.fixture
def fit(capsys):
    def fit(workers=2, **options):
        nnlo.fit(
            torch.nn.Linear(2, 1), DATA, DATA, comm=VirtualWorld(1 + workers), loss="mse", batch=2, epochs=1, **options
        )
        return capsys.readouterr().err

    return fit


def build_rmsprop(model):
    return torch.optim.RMSprop(model.parameters(), lr=0.004)


@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    ("options", "line"),
    [
        ({}, "mode split, optimizer adam, learning rate 0.001"),
        ({"mode": "downpour"}, "mode downpour, optimizer adam, learning rate 0.001"),
        (
            {"optimizer": "sgd", "lr": 0.02, "mode": "downpour", "synchronous": True},
            "mode downpour, optimizer sgd, learning rate 0.02; each step takes 2 batches",
        ),
        ({"aggregate": 2, "sync_every": 3}, "learning rate 0.001; each step takes 6 batches"),
        ({"workers": 8, "mode": "downpour"}, "learning rate 0.001; each step takes 4 batches"),
        ({"workers": 8, "synchronous": True}, "learning rate 0.004; each step takes 8 batches"),
        ({"optimizer": build_rmsprop, "split_batches": True}, "mode split, optimizer rmsprop, learning rate 0.004"),
        ({"mode": "easgd"}, "mode easgd, optimizer sgd on each worker, learning rate 0.1"),
        ({"mode": "easgd", "optimizer": build_rmsprop}, "optimizer rmsprop on each worker, learning rate 0.004"),
        (
            {"mode": "gem", "gem_lr": 0.03, "sync_every": 2},
            "learning rate 0.03; a worker exchanges after every 2 batches",
        ),
    ],
)
def test_the_second_line_says_how_the_run_steps(options, line, fit):
    lines = [line for line in fit(**options).splitlines() if "warning" not in line]
    assert lines[1].endswith(f"{line}; computes on the CPU")


def test_the_default_says_two_lines_before_it_trains(capsys):
    nnlo.fit(torch.nn.Linear(2, 1), DATA, loss="mse", batch=16, epochs=1)
    first, second, progress, last = capsys.readouterr().err.splitlines()
    assert first.endswith(
        "3 parameters, 64 training samples; one process (for more: mpirun -np 3 ...); 4 steps an epoch"
    )
    assert second == "nnlo: optimizer adam, learning rate 0.001; computes on the CPU"
    assert progress.startswith("epoch 1/1")
    assert "time spent" in last and "other ranks" not in last


def test_a_virtual_run_says_once_that_its_times_are_simulated(fit):
    assert fit().count("times and speeds are simulated") == 1


@pytest.mark.parametrize("synchronous", [False, True])
def test_the_timing_of_a_server_is_said_once(synchronous, fit):
    said = fit(mode="downpour", synchronous=synchronous)
    assert said.count("synchronous") == 1
    assert f"nnlo: {'' if synchronous else 'a'}synchronous mode downpour" in said


def test_a_few_gathered_bytes_get_no_advice(capsys):
    def loss(output, labels):
        return (output - labels).square().mean().sqrt()

    nnlo.fit(torch.nn.Linear(2, 1), DATA, comm=VirtualWorld(3), loss=loss, batch=16, epochs=1)
    said = capsys.readouterr().err
    assert "the loss gets the global batch;" in said and "gather_loss" not in said


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"mode": "downpour"}, "mode='downpour'"),
        ({"lr": 0.01, "split_batches": False}, "split_batches=False"),
        ({"lr": 0.01, "mode": "downpour", "synchronous": True}, "mode='downpour' and `synchronous`"),
        ({"mode": "gem"}, "mode='gem'"),
    ],
)
def test_split_batches_are_advised_once_and_by_keywords(options, named, fit, monkeypatch):
    for name in ("_LONG_VALIDATION", "_LONG_VALIDATION_SECONDS"):
        monkeypatch.setattr(timeline, name, -1.0)
    for name in ("_LONG_WAIT", "_LONG_WAIT_SECONDS"):
        monkeypatch.setattr(advice, name, -1.0)
    said = fit(**options)
    assert said.count("leave out") == said.count(f"leave out {named}") == 1
    assert "--" not in said


def test_only_a_run_with_checkpoints_has_a_part_for_them(fit, tmp_path):
    assert "checkpoints" not in fit()
    assert ", checkpoints " in fit(checkpoint=tmp_path)


def manage(comm, algo, **options):
    data = torch.utils.data.DataLoader(DATA, batch_size=16)
    return MPIManager(comm, data, algo, Net(), 1, None, None, verbose=True, output=None, **options).train()


def test_a_manager_without_mpirun_says_so(capsys):
    manage(None, Algo("adam", loss="mse"))
    assert "one process (for more: mpirun" in capsys.readouterr().err


def test_a_manager_names_its_own_keywords(capsys):
    history = manage(VirtualWorld(9), Algo("adam", loss="mse", synchronous=True))
    said = capsys.readouterr().err
    assert "scale='auto': for " in said and "--" not in said
    assert any(warning.endswith("or lower `batch_size`") for warning in history["warnings"])
