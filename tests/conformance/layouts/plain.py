"""The modes of the table of layouts as plain torch loops in one process, written from their equations."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from tests.conformance.layouts.features import IGNORED, Feature, Sample

RATE = 0.1
LOCAL_RATE = 0.05
MOMENTUM = 0.5
ELASTIC_FORCE = 0.4
GEM_KAPPA = 2.0
GEM_CLIP = 5.0


@dataclass
class Outcome:
    """What the table compares: the trained weights and buffers, and some numbers of each epoch."""

    state: dict[str, Tensor]
    epochs: list[dict[str, Any]]


class Worker:
    """A copy of the model, and what it has computed since the last exchange.

    Attributes:
        x: The weights of its next batch.
        gradients: The gradient of each batch.
        weights: What the loss of each batch was divided by.
        statistics: The state of the model's `norm` before and after each batch.
    """

    def __init__(self, model: nn.Module, loss: nn.CrossEntropyLoss) -> None:
        self.model = copy.deepcopy(model)
        self.loss = loss
        self.x = parameters_to_vector(model.parameters()).detach()
        self.momentum = torch.zeros_like(self.x)
        self.begin_round()

    def begin_round(self) -> None:
        self.gradients: list[Tensor] = []
        self.weights: list[float] = []
        self.rows = 0
        self.statistics: list[tuple[dict[str, Tensor], dict[str, Tensor]]] = []

    def compute(self, batch: Sample) -> float:
        """Add the gradient of a batch at `x`; returns the loss."""
        inputs, labels = batch
        vector_to_parameters(self.x.clone(), self.model.parameters())
        before = copy.deepcopy(self.model.norm.state_dict())
        loss = self.loss(self.model(inputs), labels)
        self.statistics.append((before, copy.deepcopy(self.model.norm.state_dict())))
        self.gradients.append(parameters_to_vector(torch.autograd.grad(loss, list(self.model.parameters()))))
        self.weights.append(weigh_labels(self.loss, labels))
        self.rows += len(labels)
        return loss.item()


def weigh_labels(loss: nn.CrossEntropyLoss, labels: Tensor) -> float:
    """The divisor of the loss."""
    labels = labels[labels != IGNORED]
    return len(labels) if loss.weight is None else loss.weight[labels].sum().item()


def average(values: Sequence[Any], weights: Sequence[float]) -> Any:
    return sum(value * weight for value, weight in zip(values, weights, strict=True)) / sum(weights)


class Rule:
    """How a mode changes the centre weights `w`, the buffers of the model `centre`, and the workers.

    Attributes:
        local_rate: The rate of a worker's own step after each batch.
        shares_buffers: Whether the workers continue from the centre's buffers.
        follows_batches: Whether BatchNorm's statistics follow every batch, instead of being averaged.
        factor: What a callback has multiplied the rates by.
    """

    local_rate = 0.0
    shares_buffers = True
    follows_batches = True

    def __init__(self, centre: nn.Module) -> None:
        self.centre = centre
        self.w = parameters_to_vector(centre.parameters()).detach()
        self.factor = 1.0

    def exchange(self, senders: Sequence[Worker], workers: Sequence[Worker]) -> None:
        """Change the weights after a round in which the `senders` had batches."""
        raise NotImplementedError

    def exchange_buffers(self, senders: Sequence[Worker], workers: Sequence[Worker]) -> None:
        """Give the centre the mean of the senders' float buffers, and the first sender's counters."""
        old = copy.deepcopy(self.centre.norm.state_dict())
        rows = [worker.rows for worker in senders]
        for name, buffer in self.centre.named_buffers():
            values = [worker.model.get_buffer(name) for worker in senders]
            buffer.copy_(average(values, rows) if buffer.is_floating_point() else values[0])
        if self.follows_batches and len(workers) > 1:
            self.follow_batches(senders, old)
        if self.shares_buffers:
            for worker in workers:
                worker.model.load_state_dict(self.centre.state_dict())

    def follow_batches(self, senders: Sequence[Worker], old: dict[str, Tensor]) -> None:
        """Move BatchNorm's `old` statistics by each batch. A worker's batches have an order; the workers have none."""
        norm = self.centre.norm
        batches = [(age, *pair) for worker in senders for age, pair in enumerate(reversed(worker.statistics))]
        for name, buffer in norm.named_buffers():
            if name == "num_batches_tracked":
                buffer.copy_(old[name] + len(batches))
                continue
            kept = 1 - norm.momentum
            values = [(after[name] - kept * before[name]) / norm.momentum for _, before, after in batches]
            mean = average(values, [kept**age for age, _, _ in batches])
            buffer.copy_(mean.lerp(old[name], kept ** len(batches)))

    def end_epoch(self, workers: Sequence[Worker]) -> None:
        """Most modes go on as within an epoch."""


class MeanGradient(Rule):
    """torch's SGD with momentum steps with the mean gradient of all batches."""

    def __init__(self, centre: nn.Module) -> None:
        super().__init__(centre)
        self.optimizer = torch.optim.SGD([self.w], RATE, MOMENTUM)

    def merge(self, senders: Sequence[Worker]) -> Tensor:
        gradients = [gradient for worker in senders for gradient in worker.gradients]
        return average(gradients, [weight for worker in senders for weight in worker.weights])

    def exchange(self, senders: Sequence[Worker], workers: Sequence[Worker]) -> None:
        self.optimizer.param_groups[0]["lr"] = RATE * self.factor
        self.w.grad = self.merge(senders)
        self.optimizer.step()
        for worker in workers:
            worker.x = self.w.clone()


class Nesterov(MeanGradient):
    """DANA with one worker."""

    def __init__(self, centre: nn.Module) -> None:
        super().__init__(centre)
        self.optimizer = torch.optim.SGD([self.w], RATE, MOMENTUM, nesterov=True)


class Allreduce(MeanGradient):
    """As in DDP, the batches of a step count as one for BatchNorm's statistics."""

    follows_batches = False


class LocalRate(MeanGradient):
    """The workers also step by themselves between two exchanges."""

    local_rate = LOCAL_RATE


class Pipelined(MeanGradient):
    """A gradient is computed at the weights from before the last step."""

    shares_buffers = False

    def exchange(self, senders: Sequence[Worker], workers: Sequence[Worker]) -> None:
        before = self.w.clone()
        super().exchange(senders, workers)
        for worker in workers:
            worker.x = before.clone()


class SynchronousPipelined(Pipelined):
    """An epoch begins only after the last step of the epoch before."""

    has_reply = False

    def exchange_buffers(self, senders: Sequence[Worker], workers: Sequence[Worker]) -> None:
        """Several workers get the centre's buffers from before this step. An epoch's first step has no reply yet."""
        before = copy.deepcopy(self.centre.state_dict())
        super().exchange_buffers(senders, workers)
        if self.has_reply and len(workers) > 1:
            for worker in workers:
                worker.model.load_state_dict(before)
        self.has_reply = True

    def end_epoch(self, workers: Sequence[Worker]) -> None:
        self.has_reply = False
        for worker in workers:
            worker.x = self.w.clone()
            worker.model.load_state_dict(self.centre.state_dict())


class MajorityVote(MeanGradient):
    def merge(self, senders: Sequence[Worker]) -> Tensor:
        return sum(worker.gradients[0].sign() for worker in senders).sign()


class Elastic(Rule):
    local_rate = RATE
    shares_buffers = False

    def exchange(self, senders: Sequence[Worker], workers: Sequence[Worker]) -> None:
        pulls = [ELASTIC_FORCE / len(workers) * (worker.x - self.w) for worker in senders]
        for worker, pull in zip(senders, pulls, strict=True):
            worker.x = worker.x - pull
            self.w += pull


class EnergyMatching(Rule):
    """GEM with one worker, for which the centre has moved by the worker's own last update."""

    local_rate = RATE
    shares_buffers = False

    def __init__(self, centre: nn.Module) -> None:
        super().__init__(centre)
        self.moved = torch.zeros_like(self.w)

    def exchange(self, senders: Sequence[Worker], workers: Sequence[Worker]) -> None:
        (worker,) = workers
        update = -RATE * self.factor * sum(worker.gradients)
        worker.momentum = MOMENTUM * worker.momentum + update
        scale = (GEM_KAPPA * worker.momentum.abs() - self.moved.abs()) / (update.abs() + 1e-16)
        self.moved = scale.clamp(0, GEM_CLIP) * update
        worker.x = self.w.clone()
        self.w += self.moved


class MeanWeights(Rule):
    """Local SGD."""

    local_rate = RATE

    def exchange(self, senders: Sequence[Worker], workers: Sequence[Worker]) -> None:
        self.w = average([worker.x for worker in senders], [sum(worker.weights) for worker in senders])
        for worker in workers:
            worker.x = self.w.clone()


def validate(model: nn.Module, loss: nn.CrossEntropyLoss, batches: Sequence[Sample]) -> float:
    inputs, labels = map(torch.cat, zip(*batches, strict=True))
    with torch.no_grad():
        return loss(model.eval()(inputs), labels).item()


def train_round(rule: Rule, workers: Sequence[Worker], batches: Sequence[Sample]) -> list[float]:
    """Let the workers take the batches in turn, and then exchange; returns the losses."""
    for worker in workers:
        worker.begin_round()
    losses = []
    for worker, batch in zip(itertools.cycle(workers), batches):
        losses.append(worker.compute(batch))
        worker.x = worker.x - rule.local_rate * rule.factor * worker.gradients[-1]
    senders = [worker for worker in workers if worker.gradients]
    rule.exchange(senders, workers)
    rule.exchange_buffers(senders, workers)
    return losses


def train_plainly(feature: Feature, make_rule: type[Rule], count: int, sync_every: int) -> Outcome:
    """Train with `count` workers, each of which takes `sync_every` batches between two exchanges."""
    centre = feature.make_model()
    loss = feature.make_loss()
    batches, val_batches = map(list, feature.make_loaders())
    workers = [Worker(centre, loss) for _ in range(count)]
    rule = make_rule(centre)
    epochs = []
    for epoch in range(feature.epochs):
        rule.factor = feature.rate_factors[epoch % len(feature.rate_factors)]
        losses = []
        for first in range(0, len(batches), count * sync_every):
            losses += train_round(rule, workers, batches[first : first + count * sync_every])
        rule.end_epoch(workers)
        vector_to_parameters(rule.w.clone(), centre.parameters())
        mean_loss = average(losses, [weigh_labels(loss, labels) for _, labels in batches])
        val_loss = validate(centre, loss, val_batches)
        epochs.append({"samples": (epoch + 1) * feature.samples, "loss": mean_loss, "val_loss": val_loss})
    return Outcome(centre.state_dict(), epochs)
