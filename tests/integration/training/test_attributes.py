"""What a callback sets in the model, the loss or the step reaches the other ranks, or is refused."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, Dataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import TrainingError
from nnlo.roles import attributes

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)


class Rows(Dataset):
    def __init__(self):
        self.noise = 0.0
        self.reads = 0

    def __len__(self):
        return len(X)

    def __getitem__(self, row):
        self.reads += 1
        return X[row] + self.noise, Y[row]


class Net(nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(4, 3)
        self.config = SimpleNamespace(gains=(1.0, 1.0, 1.0))
        self.calls = 0
        self.mask = None

    def forward(self, x):
        self.calls += 1
        self.last_input = x
        return super().forward(x) * torch.tensor(self.config.gains)


class Penalised(nn.Module):
    def __init__(self):
        super().__init__()
        self._beta = 0.0
        self.weight = torch.ones(3)

    def forward(self, output, labels):
        return functional.cross_entropy(output, labels, self.weight) + self._beta * output.pow(2).mean()


def make_step():
    """A step, and a function that sets the variables of its closure."""
    beta = 0.0
    settings = {"gamma": 0.0}

    def step(model, batch):
        output = model(batch[0])
        return (
            functional.cross_entropy(output, batch[1]) + beta * output.pow(2).mean() + settings["gamma"] * output.mean()
        )

    def set_factors(value):
        nonlocal beta
        beta = settings["gamma"] = value

    return step, set_factors


class EachEpoch(nnlo.Callback):
    def __init__(self, change):
        self.change = change

    def on_epoch_end(self, epoch, logs):
        self.change(self.manager.model)


def fit(change, rows=None, **options):
    model = Net()
    options = {"optimizer": "sgd", "lr": 0.1, "epochs": 2, "synchronous": True, "comm": VirtualWorld(3)} | options
    data = DataLoader(rows or Rows(), 6)
    nnlo.fit(model, data, (X, Y), callbacks=[EachEpoch(change)], verbose=False, **options)
    return model


@pytest.fixture
def separate_processes(monkeypatch):
    """As if the virtual ranks did not share the loss."""
    monkeypatch.setattr(attributes, "_find_shared", lambda job, context: set())


def test_an_attribute_of_the_model_reaches_the_workers():
    def change(model):
        model.config.gains = (2.0, 1.0, 0.5)

    plain = Net()
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for _ in range(2):
        for x, y in DataLoader(Rows(), 12):
            optimizer.zero_grad()
            functional.cross_entropy(plain(x), y).backward()
            optimizer.step()
        change(plain)
    torch.testing.assert_close(fit(change).weight, plain.weight)


def test_values_of_a_loss_and_a_step_are_set_in_those_of_another_process():
    def create():
        loss = Penalised()
        step, set_factors = make_step()
        given = SimpleNamespace(function=loss, step=SimpleNamespace(training=partial(step)))
        topology = SimpleNamespace(processes=1)
        job = SimpleNamespace(loss=given, given_loss=given, data=None, topology=topology, shares_validation=False)
        return job, SimpleNamespace(module=Net(), exchange_group=None), set_factors

    (job, context, set_factors), (other_job, other_context, _) = create(), create()
    watcher = attributes.AttributeWatcher(job, context)
    with watcher.watch():
        job.loss.function._beta = 0.5
        set_factors(0.25)
    attributes.AttributeFollower(other_job, other_context).adopt(watcher.changes)
    assert other_job.loss.function._beta == 0.5
    output = Net()(X)
    expected = functional.cross_entropy(output, Y) + 0.25 * output.pow(2).mean() + 0.25 * output.mean()
    torch.testing.assert_close(other_job.loss.step.training(Net(), (X, Y)), expected)


@pytest.mark.usefixtures("separate_processes")
def test_other_changes_are_refused():
    loss, rows = Penalised(), Rows()
    changes = {
        "'loss.weight': only numbers": lambda model: loss.weight.mul_(2),
        "'model.mask': only numbers": lambda model: setattr(model, "mask", torch.ones(3)),
        "'dataset.noise': batches are read ahead": lambda model: setattr(rows, "noise", 0.1),
    }
    for message, change in changes.items():
        with pytest.raises(TrainingError, match=message):
            fit(change, rows, loss=loss)
    with pytest.raises(TrainingError, match="drop `n_processes`"):
        fit(lambda model: setattr(model, "mask", 1), n_processes=2)


@pytest.mark.usefixtures("separate_processes")
def test_a_callback_may_read_samples_and_run_the_model():
    rows = Rows()
    looking = fit(lambda model: model(rows[0][0]), rows)
    assert torch.equal(looking.weight, fit(lambda model: None).weight)
