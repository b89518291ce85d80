"""Habits: how a batch becomes a step."""

import torch
from torch import nn

from tests.support.habits.script import Script


class Accumulation(Script):
    replaces = ("update",)
    needs = ("loader", "length", "epochs")

    def update(self, batch):
        done = self.batch_index + 1
        is_last = done % 2 == 0 or done == len(self.loader)
        with self.run.no_sync(not is_last):
            self.add_gradient(batch)
        if is_last:
            self.step()
            self.model.zero_grad()

    def loss(self, batch):
        return super().loss(batch) / 2


class ZeroingInPlace(Script):
    replaces = ("update",)
    needs = ("used parameters",)  # no checkpoint tells a gradient of zero from none

    def update(self, batch):
        self.add_gradient(batch)
        self.step()
        self.model.zero_grad(set_to_none=False)


class Clipping(Script):
    needs = ("step",)

    def step(self):
        self.report("norm", nn.utils.clip_grad_norm_(self.model.parameters(), 1.5).item())
        super().step()


class Scaler(Script):
    replaces = ("applying",)
    needs = ("step",)

    def objects(self):
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=4)
        return [*super().objects(), self.scaler]

    def backward(self, loss, samples):
        super().backward(self.scaler.scale(loss), samples)

    def step(self):
        if isinstance(self, Clipping):
            self.scaler.unscale_(self.optimizer)
        super().step()

    def apply_gradient(self):
        self.scaler.step(self.optimizer)
        self.scaler.update()


class _Precision:
    def __init__(self, scaler):
        self.scaler = scaler
        self.state_dict = scaler.state_dict
        self.load_state_dict = scaler.load_state_dict


class WrappedScaler(Scaler):
    def objects(self):
        return [*super().objects()[:-1], _Precision(self.scaler)]

    def states(self):
        history = self.run.finish() or {"epochs": []}
        assert all(entry.get("loss", 0) < 100 for entry in history["epochs"])
        return super().states()


class BatchLeftOutByAll(Script):
    replaces = ("weight",)
    needs = ("applying", "update")

    def weight(self, batch):
        return 0 if self.progress.batches == 2 else None


class GatheredLoss(Script):
    replaces = ("weight",)
    needs = ("mean loss",)
    cures = ("gather",)
    suits_all_modes = False

    def loss(self, batch):
        outputs = self.gather_for_loss(self.model(batch[0]))
        return super().loss(batch) + 0.1 * (outputs @ outputs.T).mean()


class FusedOptimizer(Script):
    replaces = ("optimizer",)
    needs = ("used parameters",)  # torch's fused SGD starts all momenta in the same step

    def make_optimizer(self):
        return self.sgd(self.model.parameters(), fused=True)


class AdamWithGroups(Script):
    replaces = ("optimizer",)
    suits_all_modes = False

    def make_optimizer(self):
        self.rate = 0.05
        matrices = [parameter for parameter in self.model.parameters() if parameter.ndim > 1]
        others = [parameter for parameter in self.model.parameters() if parameter.ndim <= 1]
        return torch.optim.AdamW([{"params": matrices}, {"params": others, "weight_decay": 0}], self.rate)


class Closure(Script):
    replaces = ("optimizer", "update", "step", "weight")
    needs = ("types", "mean loss", "whole part")
    suits_all_modes = False

    def make_optimizer(self):
        return torch.optim.LBFGS(self.model.parameters(), self.rate, max_iter=2, line_search_fn="strong_wolfe")

    def update(self, batch):
        def closure():
            self.optimizer.zero_grad()
            loss = self.loss(batch) + 0.05 * sum(parameter.square().sum() for parameter in self.model.parameters())
            self.run.backward(loss)
            return loss

        self.optimizer.step(closure)


class TwoOptimizers(Script):
    replaces = ("optimizer", "applying", "step count")
    suits_all_modes = False

    def make_optimizer(self):
        first, *others = self.model.parameters()
        self.other_optimizer = self.sgd([first])
        return self.sgd(others)

    def objects(self):
        return [*super().objects(), self.other_optimizer]

    def apply_gradient(self):
        self.optimizer.step()
        self.other_optimizer.step()


class TwoBackwardPasses(Script):
    needs = ("step", "mean loss")

    def add_gradient(self, batch):
        super().add_gradient(batch)
        self.backward(0.1 * self.model[:3](batch[0]).square().mean(), self.weight(batch))


class SharpnessAware(Script):
    replaces = ("update", "applying")

    def update(self, batch):
        self.model.zero_grad()
        self.add_gradient(batch)
        moves = {one: 0.02 * one.grad for one in self.model.parameters() if one.grad is not None}
        for parameter, move in moves.items():
            parameter.data += move
        self.model.zero_grad()
        self.add_gradient(batch)
        for parameter, move in moves.items():
            parameter.data -= move
        self.step()


class GradientPenalty(Script):
    needs = ("mean loss",)

    def loss(self, batch):
        x = batch[0].clone().requires_grad_()
        (slope,) = torch.autograd.grad(self.model(x).sum(), x, create_graph=True)
        return super().loss(batch) + 0.1 * slope.square().mean()


class SgdByHand(Script):
    replaces = ("optimizer", "applying", "rate")
    suits_all_modes = False

    def make_optimizer(self):
        return None

    @torch.no_grad()
    def apply_gradient(self):
        for parameter in self.model.parameters():
            if parameter.grad is not None:
                parameter -= self.rate * parameter.grad


class Clamp(Script):
    suits_all_modes = False

    def train_on(self, batch):
        super().train_on(batch)
        self.model[2].weight.data.clamp_(-0.3, 0.3)
