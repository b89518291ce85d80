"""Programs that were not written for split batches, and the plain torch loop to compare `fit` with."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, default_collate

import nnlo
from tests.support.batch_losses import CLASS_WEIGHTS, SAMPLES, build, contrastive, dice

BATCH = 11
WHOLE = "more ranks bring no speed"


def plain_step(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def step_with(loss):
    return lambda model, batch: loss(model(batch[0]), batch[1])


class Program(NamedTuple):
    """A training. `way` is how `fit` has to treat its batches; the warning of the way "whole" has the text `cause`."""

    way: str
    cause: str = ""
    model: Callable[[], nn.Module] = build
    step: Callable[..., Any] = plain_step
    loss: Any = None
    collate: Any = None
    samples: Any = SAMPLES
    batch: int = BATCH

    @property
    def loader(self):
        return DataLoader(self.samples, self.batch, collate_fn=self.collate)

    def train_plainly(self, epochs=2):
        """The trained model, and the mean loss of the last epoch."""
        model = self.model()
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        for _ in range(epochs):
            total = 0.0
            for batch in self.loader:
                if "optimizer" in inspect.signature(self.step).parameters:
                    loss = self.step(model, batch, optimizer)
                else:
                    optimizer.zero_grad()
                    loss = (step_with(self.loss) if self.loss else self.step)(model, batch)
                    loss.backward()
                    optimizer.step()
                total += loss.item() * len(batch[1])
        return model, total / len(self.samples)

    def fit(self, comm, **options):
        """The trained model, and the history."""
        model = self.model()
        given = {"loss": self.loss} if self.loss else {"step": self.step}
        given |= {"optimizer": lambda net: torch.optim.SGD(net.parameters(), 0.02), "epochs": 2, "verbose": False}
        return model, nnlo.fit(model, self.loader, split_batches=True, comm=comm, **given | options)


def with_layer(kind):
    return lambda: build(kind)


def mixup(model, batch):
    x, y = batch
    output = model(0.7 * x + 0.3 * x.flip(0))
    return 0.7 * F.cross_entropy(output, y) + 0.3 * F.cross_entropy(output, y.flip(0))


def summed(output, labels):
    return F.cross_entropy(output, labels, reduction="sum") + output.square().sum() / 10


def clipping_step(model, batch, optimizer, limit=0.1):
    optimizer.zero_grad()
    loss = plain_step(model, batch)
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), limit)
    optimizer.step()
    return loss


def averaging_step(model, batch, optimizer):
    optimizer.zero_grad()
    loss = plain_step(model, batch)
    loss.backward()
    nnlo.average_gradients(optimizer)
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    return loss


class FunctionalNorm(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.register_buffer("mean", torch.zeros(width))
        self.register_buffer("variance", torch.ones(width))

    def forward(self, x):
        return F.batch_norm(x, self.mean, self.variance, training=self.training)


def script_norm(width):
    return torch.jit.script(nn.BatchNorm1d(width, affine=False).double())


class GhostNorm(nn.BatchNorm1d):
    def forward(self, x):
        return torch.cat([nn.BatchNorm1d.forward(self, rows) for rows in x.chunk(2)])


class Centring(nn.Identity):
    def forward(self, x):
        return x - x.mean(0)


class GatheredCentring(nn.Identity):
    def forward(self, x):
        return x - nnlo.gather(x).mean(0)


class Queue(nn.Module):
    """Remembers the last rows, and uses them only from the second batch on."""

    def __init__(self, width):
        super().__init__()
        self.register_buffer("rows", torch.zeros(16, width))

    def forward(self, x):
        output = x + self.rows.square().mean(0)
        if self.training:
            self.rows = torch.cat([x.detach(), self.rows])[:16]
        return output


class RunningMean(Queue):
    def forward(self, x):
        output = x - self.rows[0].clone()
        if self.training:
            self.rows.lerp_(x.detach().mean(0).expand(16, -1), 0.1)
        return output


class FixedBatch(nn.Identity):
    def forward(self, x):
        return x + torch.zeros(BATCH, 6)


class Squeezing(nn.Identity):
    def forward(self, x):
        return x[:, None].squeeze().softmax(1)


class Balanced(nn.Sequential):
    def forward(self, x):
        output = super().forward(x)
        return output, output.softmax(1).mean(0).square().sum()


def with_zero_head(layer):
    def make():
        model = build(layer)
        nn.init.zeros_(model[-1].weight)
        nn.init.zeros_(model[-1].bias)
        return model

    return make


def with_hook(change):
    """A step that hooks a weight's gradient. The copies of a model that virtual ranks train have no hooks."""

    def step(model, batch):
        weight = model[0].weight * 1
        if weight.requires_grad:
            weight.register_hook(change)
        return F.cross_entropy(model[1:](F.linear(batch[0], weight, model[0].bias)), batch[1])

    return step


def collate_full(samples):
    assert len(samples) == BATCH
    return default_collate(samples)


def pad(samples):
    """Each sample becomes a sequence that is as long as its first number says."""
    sequences = [x.expand(1 + int(3 * x[0].abs()), 4) for x, _ in samples]
    return pad_sequence(sequences, batch_first=True), torch.stack([y for _, y in samples])


def mix(samples):
    x, y = default_collate(samples)
    return 0.7 * x + 0.3 * x.roll(1, 0), y


def sort(samples):
    return default_collate(sorted(samples, key=lambda sample: float(sample[0][0])))


def cox(output, labels):
    """The partial likelihood of survival times, which needs the rows in their order."""
    risk = output[:, 0]
    return ((risk.logcumsumexp(0) - risk) * (labels > 0)).mean()


def pool_all(model, batch):
    return F.cross_entropy(model(batch[0]).mean(1), batch[1])


def pool_first(model, batch):
    return F.cross_entropy(model(batch[0])[:, 0], batch[1])


RELATED = "relates the samples"
PROGRAMS = {
    "Dice in a step": Program("whole", "nnlo.gather((output, labels))", step=step_with(dice)),
    "contrastive step": Program("whole", RELATED, step=step_with(contrastive)),
    "root of a mean": Program("whole", RELATED, step=lambda model, batch: plain_step(model, batch).sqrt()),
    "mixup in a step": Program("whole", RELATED, step=mixup),
    "sum and a penalty": Program(
        "whole", RELATED, step=lambda net, xy: summed(net(xy[0]), xy[1]) + net[0].weight.square().sum()
    ),
    "F.batch_norm": Program("whole", "buffer '1.", with_layer(FunctionalNorm)),
    "TorchScript": Program("whole", "buffer '1.", with_layer(script_norm)),
    "ghost BatchNorm": Program("whole", "nnlo.gather", with_layer(GhostNorm)),
    "statistics by hand": Program("whole", "the model relates", with_layer(Centring), loss=nn.CrossEntropyLoss()),
    "behind a zero head": Program("whole", "nnlo.gather", with_zero_head(Centring)),
    "before a gather": Program("whole", RELATED, with_layer(Centring), loss=dice),
    "balance loss": Program(
        "whole", RELATED, lambda: Balanced(*build(nn.BatchNorm1d)), loss=lambda out, y: dice(out[0], y) + out[1]
    ),
    "memory queue": Program("whole", "buffer '1.rows'", with_layer(Queue)),
    "clipping hook": Program("whole", "gradient of '0.weight'", step=with_hook(lambda part: part.clamp(-0.2, 0.2))),
    "clipping step": Program("whole", "nnlo.average_gradients", step=clipping_step),
    "late clipping": Program("whole", "nnlo.average_gradients", step=partial(clipping_step, limit=20.0)),
    "fixed size": Program("whole", "fails on a part", with_layer(FixedBatch)),
    "squeeze": Program("whole", "fails on a part", with_layer(Squeezing), samples=SAMPLES[:12], batch=4),
    "mixing and Dice": Program("whole", RELATED, step=step_with(dice), collate=mix),
    "summed step": Program("added", step=step_with(summed)),
    "summed step with BatchNorm": Program("added", model=with_layer(nn.BatchNorm1d), step=step_with(summed)),
    "summed step, short batch": Program("added", step=step_with(summed), batch=10),
    "padding that counts": Program("collated", step=pool_all, collate=pad),
    "mixing collate_fn": Program("collated", collate=mix),
    "collate_fn for full batches": Program("collated", collate=collate_full),
    "sorting for the loss": Program("collated", loss=cox, collate=sort),
    "sorting, gathered loss": Program("divided", model=with_layer(nn.BatchNorm1d), loss=dice, collate=sort),
    "sorting, two gathers": Program(
        "divided", step=lambda net, xy: contrastive(nnlo.gather(net(xy[0])), nnlo.gather(xy[1])), collate=sort
    ),
    "padding that is ignored": Program("divided", step=pool_first, collate=pad),
    "BatchNorm": Program("divided", model=with_layer(nn.BatchNorm1d)),
    "BatchNorm on single samples": Program("divided", model=with_layer(nn.BatchNorm1d), samples=SAMPLES[:12], batch=4),
    "class weights": Program(
        "divided",
        model=with_layer(nn.BatchNorm1d),
        step=lambda model, batch: F.cross_entropy(model(batch[0]), batch[1], CLASS_WEIGHTS),
    ),
    "gathered loss": Program("divided", model=with_layer(nn.BatchNorm1d), loss=dice),
    "gather in a step": Program("divided", step=lambda net, xy: contrastive(*nnlo.gather((net(xy[0]), xy[1])))),
    "gather in a layer": Program("divided", model=with_zero_head(GatheredCentring)),
    "running mean": Program("divided", model=with_layer(RunningMean)),
    "masking hook": Program("divided", step=with_hook(torch.tril)),
    "clipping of the mean": Program("divided", step=averaging_step),
}
