"""A loss that is no mean over samples gets a warning where gradients are averaged."""

import copy
import itertools
import logging

import h5py
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.support.hard_programs import WHOLE

WARNING = "the loss is not a mean over samples"
GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(32, 4, generator=GENERATOR)
Y = torch.randn(32, 4, generator=GENERATOR)


def train(model=None, data=(X, Y), ranks=3, **options):
    torch.manual_seed(0)
    model = model or nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout())
    options = {"batch": 16, "epochs": 1, "optimizer": "sgd", "lr": 0.1, "seed": 0, "verbose": False} | options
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


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("options", "is_warned"),
    [
        ({"loss": cox}, True),
        ({"step": lambda model, batch: cox(model(batch[0]), batch[1])}, True),
        ({"step": lambda model, batch: (model(batch[0]) - batch[1]).abs().sum()}, True),
        ({"loss": mse}, False),
        ({"loss": cox, "ranks": 3}, False),
    ],
    ids=["gathered", "whole", "added", "mean", "one team"],
)
def test_the_mean_over_several_teams_gets_the_warning(options, is_warned, caplog):
    train(**{"ranks": 5, "n_processes": 2} | options)
    assert caplog.text.count(WARNING) == is_warned
    assert ("leave out `synchronous` and `n_processes`" in caplog.text) == is_warned


def test_a_mask_is_seen_beyond_the_first_rows_of_a_file(tmp_path, caplog):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["features"] = X.numpy()
        file["labels"] = torch.cat([Y[:4].abs(), Y[4:]]).numpy()
    train(data=[str(tmp_path / "a.h5")], loss=masked)
    assert WARNING in caplog.text


@pytest.mark.sampled(4)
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


class Graphs:
    """As in torch_geometric, the nodes of all graphs lie in one array."""

    def __init__(self, samples, noise=0.0):
        self.x = torch.cat([x.expand(1 + int(x[0] > 0), 4) for x, _ in samples])
        self.x = self.x + noise * torch.randn_like(self.x)
        self.batch = torch.tensor([i for i, (x, _) in enumerate(samples) for _ in range(1 + int(x[0] > 0))])
        self.y = torch.stack([y for _, y in samples])
        self.num_graphs = len(samples)


class MovableGraphs(Graphs):
    def to(self, device):
        return self


def pool(model, graphs):
    return torch.zeros_like(graphs.y).index_add(0, graphs.batch, model(graphs.x)), graphs.y


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("collate", "loss", "is_warned"),
    [
        (MovableGraphs, lambda *rows: masked(*rows).sqrt(), True),
        (Graphs, lambda *rows: masked(*rows).sqrt(), True),
        (MovableGraphs, masked, False),
        (MovableGraphs, mse, False),
        (lambda samples: MovableGraphs(samples, noise=1.0), mse, True),
        (MovableGraphs, lambda *rows: masked(*nnlo.gather(rows)), False),
    ],
    ids=["graphs", "opaque", "masked", "mean", "random collation", "cure"],
)
def test_the_parts_of_a_graph_batch_are_collated_from_samples(collate, loss, is_warned, caplog):
    loader = DataLoader(list(zip(X, Y, strict=True)), 32, collate_fn=collate)
    plain = nn.Linear(4, 4)
    model = copy.deepcopy(plain)
    options = {"epochs": 1, "optimizer": "sgd", "lr": 0.1, "split_batches": True, "verbose": False}
    nnlo.fit(model, loader, step=lambda net, graphs: loss(*pool(net, graphs)), comm=VirtualWorld(4), **options)
    cure = "nnlo.gather" if isinstance(collate, type) else "__getitem__"
    assert caplog.text.count(WHOLE) == caplog.text.count(cure) == is_warned
    if collate is MovableGraphs:
        loss(*pool(plain, next(iter(loader)))).backward()
        assert torch.allclose(model.weight, plain.weight - 0.1 * plain.weight.grad, atol=1e-6)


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


def make_remembering_loss():
    seen = [1.0] * 1000

    def loss(output, labels):
        seen.append(float(labels.mean()))
        return sum(seen[-5:]) * mse(output, labels)

    return loss


@pytest.mark.sampled(1)
@pytest.mark.parametrize("make_loss", [make_annealed_loss, make_iterating_loss, make_remembering_loss])
def test_the_observation_changes_no_result(make_loss):
    observed = train(loss=make_loss())
    unobserved = train(loss=make_loss(), gather_loss=False)
    torch.testing.assert_close(observed.state_dict(), unobserved.state_dict(), rtol=0, atol=0)


def test_a_masked_mean_keeps_its_warning_with_a_vocabulary(caplog):
    numbers = {f"word {number}": number for number in range(1000)}
    train(step=lambda model, batch: masked(model(batch[0]), batch[1]) * numbers["word 1"])
    assert caplog.text.count(WARNING) == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("count", "is_nested"), [(300, False), (300, True), (5000, False)])
def test_the_trial_leaves_the_tensors_of_a_long_list_as_they_were(count, is_nested, caplog):
    def count_calls(**options):
        store = [[torch.zeros(())] if is_nested else torch.zeros(1) for _ in range(count)]

        def step(model, batch):
            store[7][0].add_(1)
            return mse(model(batch[0]), batch[1])

        train(step=step, **options)
        return store[7][0].item()

    caplog.set_level(logging.INFO, "nnlo")
    assert count_calls() == count_calls(gather_loss=False)
    assert "cannot compare" not in caplog.text


def test_a_step_that_reads_a_mapped_file_is_tried(tmp_path, caplog):
    store = np.memmap(tmp_path / "store", mode="w+", shape=1)
    train(step=lambda model, batch: masked(model(batch[0]), batch[1]) + int(store[0]))
    assert caplog.text.count(WARNING) == 1


def test_a_slice_without_any_counted_label_is_a_sign_of_a_mask(caplog):
    labels = torch.cat([-Y[:15].abs(), Y[15:].abs()])
    train(data=DataLoader(list(zip(X, labels, strict=True)), 16), batch=None, loss=masked)
    assert caplog.text.count(WARNING) == 1


@pytest.mark.parametrize("wanted", [None, False])
def test_the_log_says_why_a_loss_is_not_tried_unless_gather_loss_is_off(wanted, caplog):
    caplog.set_level(logging.INFO, "nnlo")
    train(loss=make_iterating_loss(), gather_loss=wanted)
    assert caplog.text.count("the iterator loss.factors") == (wanted is None)


class OwnLoss(nn.Module):
    """Has each kind of torch's dropout, and a term whose effect shows in the gradient but not in the loss."""

    def __init__(self, term, recomputes):
        super().__init__()
        self.term = term
        self.recomputes = recomputes
        self.rnn = nn.GRU(4, 4, 2, dropout=0.5, batch_first=True)
        self.encoder = nn.TransformerEncoderLayer(4, 2, 8, dropout=0.5, batch_first=True)
        self.norm = nn.BatchNorm1d(4)

    def encode(self, x):
        x = self.encoder(self.rnn(x[:, None].expand(-1, 3, -1))[0])
        return nn.functional.scaled_dot_product_attention(x, x, x, dropout_p=0.5 * self.training)[:, 0]

    def forward(self, x, labels):
        output = self.norm(checkpoint(self.encode, x, use_reentrant=False) if self.recomputes else self.encode(x))
        assert self.training
        return {"loss": 1e4 + self.term(output, labels)}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("recomputes", [False, True])
@pytest.mark.parametrize("term", [mse, masked])
def test_the_gradient_of_an_own_loss_is_compared_in_training_mode_without_dropout(term, recomputes, caplog):
    torch.manual_seed(0)
    train(OwnLoss(term, recomputes), {"x": X, "labels": Y})
    assert caplog.text.count(WARNING) == (term is masked)
