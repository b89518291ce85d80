"""Losses over the tokens of sentences that each worker pads by itself, and their training in plain torch."""

import copy
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

import nnlo

CLASSES = 4
BATCH = 6
WEIGHTS = torch.linspace(0.5, 2, CLASSES, dtype=torch.float64)
#: The batches have parts of unequal width, of equal width, a part without a counted label, and a single sample.
SIZES = [3, 9, 2, 5, 14, 4, *[5] * 6, 2, 2, 2, 2, 11, 7, 4, 3, 8, 3, 6, 12, 5]
UNLABELLED = range(12, 16)


def flat(logits, labels, **options):
    return F.cross_entropy(logits.flatten(0, 1), labels.flatten(), **options)


def masked_mean(logits, labels):
    return flat(logits, labels, reduction="none").sum() / (labels != -100).sum()


class Wrapped(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = nn.CrossEntropyLoss(WEIGHTS, label_smoothing=0.1)

    def forward(self, logits, labels):
        return self.inner(logits.reshape(-1, CLASSES), labels.view(-1))


#: Each loss with what its `Tagging` needs.
LOSSES = {
    "flat": (lambda logits, labels: flat(logits, labels), {}),
    "transposed": (lambda logits, labels: F.cross_entropy(logits.transpose(1, 2), labels), {}),
    "time first": (lambda logits, labels: flat(logits.transpose(0, 1), labels.t()), {}),
    "ignore_index": (partial(flat, ignore_index=0), {"ignored": 0}),
    "module with weights and smoothing": (Wrapped(), {}),
    "shifted": (lambda logits, labels: flat(logits[:, :-1], labels[:, 1:]), {}),
    "selected": (lambda logits, labels: F.cross_entropy(logits[labels >= 0], labels[labels >= 0]), {}),
    "log-probabilities": (lambda logits, labels: F.nll_loss(logits.log_softmax(2).movedim(2, 1), labels), {}),
    "masked mean": (masked_mean, {}),
    "two means": (lambda logits, labels: flat(logits, labels) + flat(logits[:, :-1], labels[:, 1:]), {}),
    "sum": (partial(flat, reduction="sum"), {}),
    "sum for each sample": (lambda logits, labels: flat(logits, labels, reduction="sum") / len(labels), {}),
    "summing module": (nn.CrossEntropyLoss(reduction="sum"), {"classes_first": True}),
    "summing partial": (partial(F.cross_entropy, reduction="sum"), {"classes_first": True}),
}
_SUMS = ("sum", "summing module", "summing partial")


class _Tagger(nn.Embedding):
    classes_first = False

    def forward(self, tokens):
        logits = super().forward(tokens).cumsum(1)
        return logits.transpose(1, 2) if self.classes_first else logits


class Tagging:
    """A causal tagger in float64. Its labels are padded with `ignored`."""

    def __init__(self, ignored=-100, classes_first=False):
        torch.manual_seed(0)
        texts = [torch.randint(1, 20, (size,)) for size in SIZES]
        tags = [torch.randint(1, CLASSES, (size,)) for size in SIZES]
        for row in UNLABELLED:
            tags[row].fill_(ignored)
        self.samples = list(zip(texts, tags, strict=True))
        self.ignored = ignored
        self.model = _Tagger(20, CLASSES).double()
        self.model.classes_first = classes_first

    def load(self):
        return DataLoader(self.samples, BATCH, collate_fn=self.collate)

    def collate(self, samples):
        texts, tags = zip(*samples, strict=True)
        return pad_sequence(texts, True), pad_sequence(tags, True, self.ignored)

    def train_plainly(self, loss, accumulates=1, is_sum=False):
        """The weights after an epoch, and its losses in training and in validation, as means by samples.

        With `is_sum`, that of the validation is the sum of a full batch.
        """
        model = copy.deepcopy(self.model)
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        batches = list(self.load())
        total = 0.0
        for first in range(0, len(batches), accumulates):
            group = batches[first : first + accumulates]
            optimizer.zero_grad()
            value = sum(loss(model(x), y) * len(y) for x, y in group)
            (value / sum(len(y) for _, y in group)).backward()
            optimizer.step()
            total += value.item()
        validation = sum(loss(model(x), y).item() * (BATCH if is_sum else len(y)) for x, y in batches)
        return model.weight.detach(), total / len(SIZES), validation / len(SIZES)

    def fit(self, comm, **options):
        """The weights and the history."""
        model = copy.deepcopy(self.model)
        options = {"split_batches": True, "sample_sizes": SIZES, "epochs": 1, "verbose": False} | options
        history = nnlo.fit(model, self.load(), self.load(), optimizer="sgd", lr=0.02, comm=comm, **options)
        return model.weight.detach(), history


def assert_exact(name, comm, accumulates=1, **options):
    """`fit` gives the weights and the losses of plain torch, without a warning."""
    loss, settings = LOSSES[name]
    task = Tagging(**settings)
    weights, history = task.fit(comm, loss=loss, **options)
    expected, *losses = task.train_plainly(loss, accumulates, is_sum=name in _SUMS)
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-12)
    assert [history["epochs"][0][key] for key in ("loss", "val_loss")] == pytest.approx(losses, abs=1e-11)
    assert not history.get("warnings")
