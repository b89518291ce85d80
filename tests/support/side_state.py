"""Losses with buffers, layers with state in plain attributes, and the plain loop that their trainings must equal."""

import copy
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo

EPOCHS = 3
LR = 0.2
_DRAWS = torch.Generator().manual_seed(3)
X, VAL_X = (2 * torch.randn(rows, 6, generator=_DRAWS, dtype=torch.float64) + 1 for rows in (60, 12))
Y, VAL_Y = X[:, :3].argmax(1), VAL_X[:, :3].argmax(1)
#: Labels on which the validation gets worse with each epoch.
WRONG_Y = VAL_X[:, :3].argmin(1)


def loader():
    return DataLoader(TensorDataset(X, Y), batch_size=12)


class RunningMean(nn.Module):
    """Subtracts a running mean of the outputs, for which the mean over a batch's parts is right."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(3, dtype=torch.float64))
        self.register_buffer("temperature", torch.tensor(2.0, dtype=torch.float64))

    def forward(self, output, labels):
        loss = F.cross_entropy((output - self.mean) / self.temperature, labels)
        if self.training:
            self.mean = 0.7 * self.mean + 0.3 * output.detach().mean(0)
        return loss


class ClassCounts(nn.Module):
    """Counts the labels in integers, and the calls in another dtype than that of the weights."""

    def __init__(self):
        super().__init__()
        self.register_buffer("counts", torch.ones(3, dtype=torch.int64))
        self.register_buffer("calls", torch.ones(3, dtype=torch.float32))

    def forward(self, output, labels):
        loss = F.cross_entropy(output + (self.counts / self.calls).log() * self.calls.log(), labels)
        if self.training:
            self.counts += F.one_hot(labels, 3).sum(0)
            self.calls += 1
        return loss


class MeanInAttribute(RunningMean):
    def __init__(self):
        super().__init__()
        del self.mean
        self.mean = torch.zeros(3, dtype=torch.float64)


LOSSES = [RunningMean, ClassCounts, MeanInAttribute]


class Sums(nn.Module):
    """Sums in place, and counts in a Python number."""

    def __init__(self):
        super().__init__()
        self.total = torch.zeros(6, dtype=torch.float64)
        self.rows = 0

    def forward(self, x):
        if self.training:
            self.total += x.sum(0)
            self.rows += len(x)
        return x - self.total / max(self.rows, 1)


class FirstBatch(nn.Module):
    """Sets its shift once, as a cache is set."""

    def __init__(self):
        super().__init__()
        self.shift = None
        self.is_set = False

    def forward(self, x):
        if not self.is_set:
            self.shift = x.mean(0)
            self.is_set = True
        return x - self.shift


class OnlyForEval(nn.Module):
    """Its state has no effect on the gradient, and lies in a list within another object."""

    def __init__(self):
        super().__init__()
        self.statistics = SimpleNamespace(peaks=[torch.zeros(6, dtype=torch.float64)])

    def forward(self, x):
        peaks = self.statistics.peaks
        if self.training:
            peaks[0].copy_(torch.maximum(0.9 * peaks[0], x.amax(0)))
            return x
        return x - peaks[0] / 10


class LastBatch(nn.Module):
    """Each training pass overwrites what validation reads."""

    def forward(self, x):
        if self.training:
            self.last = x.mean(0)
            return x
        return x - getattr(self, "last", 0)


class Mean(nn.Module):
    """Has only a Python number."""

    mean = 0.0

    def forward(self, x):
        if self.training:
            self.mean = 0.5 * self.mean + 0.5 * x.mean().item()
        return x - self.mean


class WarmUp(nn.Module):
    """Counts its passes, and changes its tensor only after some of them."""

    def __init__(self):
        super().__init__()
        self.passes = 0
        self.scale = torch.ones((), dtype=torch.float64)

    def forward(self, x):
        self.passes += self.training
        if self.training and self.passes > 6:
            self.scale = 0.9 * self.scale
        return x * self.scale


LAYERS = [Sums, FirstBatch, OnlyForEval, LastBatch, WarmUp]


class SecondEpoch(nn.Module):
    """Nothing shows in its first passes that its tensor will change."""

    def __init__(self):
        super().__init__()
        self.scale = torch.ones((), dtype=torch.float64)

    def forward(self, x):
        if self.training and nnlo.get_worker_info().epoch:
            self.scale = 1.1 * self.scale
        return x * self.scale


class Scratch(nn.Module):
    """Has a cache with its length, kept activations, a workspace and a log, none of which is state."""

    def __init__(self):
        super().__init__()
        self.table = None
        self.length = 0
        self.workspace = torch.zeros(6, dtype=torch.float64)
        self.log = []

    def forward(self, x):
        if self.length != x.size(1):
            self.length = x.size(1)
            self.table = torch.arange(self.length, device=x.device).cos()
        self.activation = x.detach().tanh()
        self.workspace.copy_(self.activation.mean(0))
        self.spread = self.workspace.std()
        self.log.append(self.spread)
        return x + self.table


def build(layer=nn.Identity):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1)
        return nn.Sequential(layer(), nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3)).double()


def score(model, loss, labels=VAL_Y):
    model, loss = copy.deepcopy((model, loss))
    with torch.no_grad():
        return loss.eval()(model.eval()(VAL_X), labels).item()


def train_plainly(layer=nn.Identity, make_loss=nn.CrossEntropyLoss, epochs=EPOCHS, after_epoch=lambda loss: None):
    """The model, the loss, and the score of each epoch."""
    model, loss = build(layer), make_loss()
    optimizer = torch.optim.SGD(model.parameters(), LR)
    scores = []
    for _ in range(epochs):
        for x, y in loader():
            optimizer.zero_grad()
            loss(model(x), y).backward()
            optimizer.step()
        scores.append(score(model, loss))
        after_epoch(loss)
    return model, loss, scores


def fit(layer=nn.Identity, make_loss=nn.CrossEntropyLoss, in_step=False, labels=VAL_Y, **options):
    """As `train_plainly`, with the history in place of the scores."""
    model, loss = build(layer), make_loss()
    if in_step:
        options["step"] = lambda model, batch: loss(model(batch[0]), batch[1])
    else:
        options["loss"] = loss
    options = {"optimizer": "sgd", "lr": LR, "epochs": EPOCHS, "verbose": False, "device": "cpu", **options}
    return model, loss, nnlo.fit(model, loader(), (VAL_X, labels), **options)


def is_whole(history):
    return any("computes each batch whole" in text for text in history.get("warnings", ()))


def assert_plain(found, expected):
    """A result of `fit` has the weights, the loss's buffers and the scores of a result of `train_plainly`."""
    (model, loss, history), (plain, plain_loss, scores) = found, expected
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    torch.testing.assert_close(loss.state_dict(), plain_loss.state_dict())
    assert [epoch["val_loss"] for epoch in history["epochs"]] == pytest.approx(scores)
    assert score(model, loss) == pytest.approx(scores[-1])
