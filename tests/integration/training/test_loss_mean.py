"""A loss that is no mean over samples gets a warning where gradients are averaged."""

import copy
import itertools

import h5py
import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.manager.setup.loss_trial import LossFindings

WARNING = "the loss is not a mean over samples"
GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(32, 4, generator=GENERATOR)
Y = torch.randn(32, 4, generator=GENERATOR)


def train(model=None, data=(X, Y), ranks=3, **options):
    torch.manual_seed(0)
    model = model or nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout())
    options |= {"batch": 16, "epochs": 1, "optimizer": "sgd", "lr": 0.1, "seed": 0, "verbose": False}
    nnlo.fit(model, data, synchronous=True, comm=VirtualWorld(ranks), **options)
    return model


def mse(output, labels):
    return (output - labels).square().mean()


def masked(output, labels):
    return mse(output[labels > 0], labels[labels > 0])


def cox(output, labels):
    risks = output[labels[:, 0].argsort(descending=True), 0]
    return (risks.logcumsumexp(0) - risks).mean()


@pytest.mark.parametrize(
    "options",
    [
        {"loss": masked},
        {"loss": cox},
        {"loss": lambda output, labels: (output - labels).abs().sum()},
        {"step": lambda model, batch: masked(model(batch[0]), batch[1])},
    ],
    ids=["masked", "cox", "sum", "step"],
)
def test_no_mean_gets_one_warning(options, caplog):
    train(**options)
    assert caplog.text.count(WARNING) == 1


def test_a_mask_is_seen_beyond_the_first_rows_of_a_file(tmp_path, caplog):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["features"] = X.numpy()
        file["labels"] = torch.cat([Y[:4].abs(), Y[4:]]).numpy()
    train(data=[str(tmp_path / "a.h5")], loss=masked)
    assert WARNING in caplog.text


@pytest.mark.parametrize(
    "options",
    [
        {"loss": mse},
        {"loss": lambda output, labels: mse(output, torch.randn_like(labels))},
        {"loss": lambda output, labels: mse(output, torch.randn(labels.shape, generator=GENERATOR))},
        {"loss": lambda output, labels: mse(output.bfloat16(), labels.bfloat16())},
        {"step": lambda model, batch: mse(model(batch[0]), batch[1]) + model[0].weight.square().sum()},
        {"step": lambda model, batch: mse(model[:2].train()(batch[0]), batch[1])},
        {"loss": mse, "model": nn.BatchNorm1d(4, track_running_stats=False)},
        {"loss": cox, "ranks": 2},
    ],
    ids=["mean", "random", "generator", "bfloat16", "regulariser", "train mode", "batch statistics", "one worker"],
)
def test_no_false_alarm(options, caplog):
    train(**options)
    assert WARNING not in caplog.text


def test_the_advice_gives_the_step_of_the_joint_batch(caplog):
    def step(model, batch):
        x, y = batch
        return {"loss": masked(model(x), y), "samples": (y > 0).sum()}

    plain = nn.Linear(4, 4)
    model = train(copy.deepcopy(plain), step=step)
    masked(plain(X), Y).backward()
    torch.testing.assert_close(model.weight, plain.weight - 0.1 * plain.weight.grad)
    assert WARNING not in caplog.text


def make_annealed_loss():
    calls = 0
    generator = torch.Generator().manual_seed(0)

    def loss(output, labels):
        nonlocal calls
        calls += 1
        return calls * mse(output, labels + torch.rand(()) + torch.rand((), generator=generator))

    return loss


def make_iterating_loss():
    factors = itertools.count(1)
    return lambda output, labels: next(factors) * mse(output, labels)


@pytest.mark.parametrize("make_loss", [make_annealed_loss, make_iterating_loss])
def test_the_observation_changes_no_result(make_loss, monkeypatch):
    observed = train(loss=make_loss())
    monkeypatch.setattr("nnlo.manager.setup.loss_rule.observe_mean", lambda *arguments: LossFindings())
    torch.testing.assert_close(observed.state_dict(), train(loss=make_loss()).state_dict(), rtol=0, atol=0)
