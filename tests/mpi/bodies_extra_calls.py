"""How often nnlo calls the user's model, dataset and `collate_fn` beyond what the training itself needs.

Training does what it is told, and `nnlo check` investigates. Do not raise a figure here to make room for another trial:
teach the check instead. The docstring of nnlo.manager.setup says what the set-up tries, and why.
"""

from __future__ import annotations

import io
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset, default_collate

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.loops import running

test = bodies_test(ranks=(2,), seconds=60, others=())

BATCH = 8
BATCHES = 3
#: With as many features as a part has samples, the shapes would not show that none was dropped.
FEATURES = 5
#: A line for each call. A trial undoes what the step does to a list or a counter, but not to a file.
CALLS = io.StringIO()


def count(name):
    print(name, file=CALLS)


class Samples(Dataset):
    def __init__(self, is_binary=False):
        self.x = torch.randn(BATCH * BATCHES, FEATURES, generator=torch.Generator().manual_seed(0))
        self.y = (self.x[:, :1] > 0).float() if is_binary else self.x[:, :3].argmax(1)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        count("samples")
        return self.x[index], self.y[index]


def collate(samples):
    count("collations")
    return default_collate(samples)


def collate_by_name(samples):
    return dict(zip(("x", "labels"), collate(samples), strict=True))


class Classifier(nn.Linear):
    def forward(self, x, labels=None):
        count("forward")
        logits = super().forward(x)
        if logits.requires_grad:
            logits.register_hook(lambda _: count("backward"))
        if labels is not None:
            return {"loss": F.cross_entropy(logits, labels), "logits": logits}
        return logits if self.out_features > 1 else logits.sigmoid()


def loss_function(output, labels):
    return F.cross_entropy(output, labels)


def dice(output, labels):
    return 1 - 2 * (output * labels).sum() / (output + labels).sum()


def step(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


OWN_BATCHES = {"split_batches": False, "mode": "allreduce", "master_trains": True}
#: The options of `fit`, and the most extra forward passes, backward passes, samples and collations on a rank.
FITS = {
    "named loss": ({"loss": "CrossEntropyLoss"}, (4, 3, 44, 6)),
    "named loss, parameter server": ({"loss": "CrossEntropyLoss", "split_batches": False}, (1, 0, 24, 1)),
    "named loss, micro-batches": ({"loss": "CrossEntropyLoss", "micro_batch": 2}, (4, 3, 24, 6)),
    "loss function": ({"loss": loss_function}, (10, 3, 48, 10)),
    "loss function, not tried": ({"loss": loss_function, "gather_loss": False}, (1, 0, 20, 1)),
    "loss function, micro-batches": ({"loss": loss_function, "micro_batch": 2}, (11, 3, 28, 10)),
    "step": ({"step": step}, (4, 3, 44, 6)),
    "step, not tried": ({"step": step, "gather_loss": False}, (1, 0, 20, 1)),
    "step, own batches, not tried": ({"step": step, "gather_loss": False, **OWN_BATCHES}, (1, 0, 24, 1)),
    "own loss": ({}, (4, 3, 44, 6)),
    "own loss, not tried": ({"gather_loss": False}, (1, 0, 20, 1)),
    "probabilities": ({"loss": dice, "metrics": ["acc"]}, (27, 3, 48, 10)),
    "declared probabilities": ({"loss": dice, "metrics": ["acc"], "output_kind": "probabilities"}, (10, 3, 48, 10)),
}
#: The same for the options of `nnlo.init`.
LOOPS = {
    "own batches": ({}, (0, 0, 0, 0)),
    "split batches": ({"split_batches": True}, (0, 0, 0, 0)),
    "micro-batches": ({"split_batches": True, "micro_batch": 2}, (0, 0, 0, 0)),
}


def count_calls(comm, train):
    """The most calls of each kind that a rank makes in `train(epochs)` with one epoch, beyond those of an epoch."""
    totals = []
    for epochs in (1, 2):
        start = CALLS.tell()
        torch.manual_seed(0)
        train(epochs)
        calls = CALLS.getvalue()[start:].split()
        totals.append([calls.count(name) for name in ("forward", "backward", "samples", "collations")])
    extra = [one - (two - one) for one, two in zip(*totals, strict=True)]
    return tuple(map(max, zip(*comm.allgather(extra), strict=True)))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", list(FITS))
def body_extra_calls_of_fit(comm, kind):
    options, expected = FITS[kind]
    is_binary = options.get("loss") is dice
    loader = DataLoader(Samples(is_binary), BATCH, collate_fn=collate_by_name if "own loss" in kind else collate)
    options = {"split_batches": True, "verbose": False, "comm": comm, **options}

    def train(epochs):
        nnlo.fit(Classifier(FEATURES, 1 if is_binary else 3), loader, epochs=epochs, **options)

    extra = count_calls(comm, train)
    assert extra == expected, f"extra calls: {extra}"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", list(LOOPS))
def body_extra_calls_of_a_loop(comm, kind):
    options, expected = LOOPS[kind]

    def train(epochs):
        model = Classifier(FEATURES, 3)
        loader = DataLoader(Samples(), BATCH, collate_fn=collate)
        with running(comm, **options) as run:
            model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
            for _ in run.epochs(epochs):
                for batch in loader:
                    optimizer.zero_grad()
                    if "micro_batch" in options:
                        run.accumulate(partial(step, model), batch)
                    else:
                        run.backward(step(model, batch))
                    optimizer.step()

    extra = count_calls(comm, train)
    assert extra == expected, f"extra calls: {extra}"
