"""Habits: losses and collate functions that need the whole batch."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import default_collate

import nnlo
from tests.support.habits.script import Script


def _classes(y):
    return (y[:, 0] > 1.5).long()


def _class_weights(y):
    return torch.tensor([0.2, 3.0], dtype=y.dtype)[_classes(y)]


class _GatheredLoss(Script):
    """The script's only change is the line with `gather`. Its loss has a `term` that is no mean over samples."""

    replaces = ("loss",)
    needs = ("weight",)
    cures = ("gather",)
    suits_all_modes = False

    def loss(self, batch):
        output, y = self.gather_for_loss((self.forward(batch[0]), batch[1]))
        loss = F.mse_loss(output, y) + 0.1 * self.term(output, y)
        if not any("mean loss" in habit.needs for habit in self.case.habits):  # which adds a term of its own rows
            self.report("loss and samples", [loss.item(), len(y)])
        return loss


class DiceLoss(_GatheredLoss):
    def term(self, output, y):
        scores = output[:, 0].sigmoid()
        return 1 - (2 * (scores * _classes(y)).sum() + 1) / (scores.sum() + _classes(y).sum() + 1)


class CoxLoss(_GatheredLoss):
    def term(self, output, y):
        risks = output[y[:, 1].argsort(descending=True, stable=True), 0]
        return (risks.logcumsumexp(0) - risks).mean()


class ContrastiveLoss(_GatheredLoss):
    def term(self, output, y):
        return F.cross_entropy(output @ y.T, torch.arange(len(y)))


class GatheredSum(_GatheredLoss):
    def term(self, output, y):
        return 0.2 * F.mse_loss(output, y, reduction="sum")


class GatheredClassWeights(_GatheredLoss):
    def term(self, output, y):
        return (_class_weights(y) * F.cross_entropy(output, _classes(y), reduction="none")).sum() / _class_weights(
            y
        ).sum()


class _Head(nn.Module):
    """Returns the output, and a scalar beside it."""

    def __init__(self, compute_scalar):
        super().__init__()
        self.log_temperature = nn.Parameter(torch.tensor(0.3, dtype=torch.float64))
        self.compute_scalar = compute_scalar

    def forward(self, output):
        return output, self.compute_scalar(output, self.log_temperature.exp())


class _ScalarOutput(DiceLoss):
    """The model returns a scalar too, which passes through the line with `gather`."""

    replaces = ("loss", "used parameters")

    def make_model(self):
        model = super().make_model()
        model[4].head = _Head(self.make_scalar_function())
        return model

    def loss(self, batch):
        (output, scalar), y = self.gather_for_loss((self.model[4].head(self.forward(batch[0])), batch[1]))
        return F.mse_loss(output, y) + 0.1 * self.term_with_scalar(output, y, scalar)

    def term_with_scalar(self, output, y, scalar):
        return self.term(output, y) + scalar


class LearntTemperature(_ScalarOutput):
    def make_scalar_function(self):
        return lambda output, temperature: temperature

    def term_with_scalar(self, output, y, scalar):
        return F.cross_entropy(output @ y.T / scalar, torch.arange(len(y)))


class ScalarMeanOfThePart(_ScalarOutput):
    def make_scalar_function(self):
        return lambda output, temperature: (output / temperature).square().mean()


class BalanceOfExperts(_ScalarOutput):
    """The scalar is no mean over samples, so the model gathers for it."""

    cures = ("gather", "scalar")

    def make_scalar_function(self):
        gather = (lambda rows: rows) if "scalar" in self.case.left_out else nnlo.gather
        return lambda output, temperature: gather((output / temperature).softmax(1)).mean(0).square().sum()


class SummedLoss(Script):
    replaces = ("loss", "mean loss")
    needs = ("weight", "whole part")
    cures = ("reduction",)
    suits_all_modes = False
    reduction = "sum"

    def loss(self, batch):
        return F.mse_loss(self.forward(batch[0]), batch[1], reduction="sum") / (2 * self.case.global_batch)


class SumOfMeans(SummedLoss):
    """Two means with different divisors, one of which has class weights."""

    def loss(self, batch):
        output, y = self.forward(batch[0]), batch[1]
        weights = _class_weights(y)
        weighted = (weights * F.cross_entropy(output, _classes(y), reduction="none")).sum() / self.run.sum(
            weights.sum()
        )
        return F.mse_loss(output, y, reduction="sum") / self.run.sum(y.numel()) + 0.1 * weighted


def _mix(samples):
    x, y, rows = default_collate(samples)
    return x.lerp(x.flip(0), 0.3), y.lerp(y.flip(0), 0.3), rows


def _pad_and_pool(samples):
    """Each sample is a sequence of a length of its own, whose mean includes the padding."""
    _, y, rows = default_collate(samples)
    sequences = [x.expand(4 + (row % 7 == 0), -1) for x, _, row in samples]
    return pad_sequence(sequences, batch_first=True).mean(1), y, rows


class MixingCollate(Script):
    replaces = ("collate",)
    needs = ("loader", "known order")
    switches = ("collate_whole",)
    takes_sizes = False
    must_split = True
    collate = staticmethod(_mix)

    def make_loader(self, **options):
        return super().make_loader(collate_fn=self.collate, **options)


class PaddingCollate(MixingCollate):
    collate = staticmethod(_pad_and_pool)
