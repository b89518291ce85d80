"""Habits: the model."""

import copy

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

from tests.support.habits.script import WIDTH, Script


class Teacher(Script):
    """A moving average of the weights, which the loss also uses."""

    needs = ("mean loss",)

    def objects(self):
        self.teacher = copy.deepcopy(self.model).requires_grad_(False).eval()
        return [*super().objects(), self.teacher]

    def loss(self, batch):
        return super().loss(batch) + 0.1 * F.mse_loss(self.model(batch[0]), self.teacher(batch[0]))

    def train_on(self, batch):
        super().train_on(batch)
        for average, parameter in zip(self.teacher.parameters(), self.model.parameters(), strict=True):
            average.lerp_(parameter.detach(), 0.3)

    def states(self):
        return {**super().states(), "teacher": self.teacher.state_dict()}


class UnfrozenLater(Script):
    replaces = ("used parameters",)
    suits_all_modes = False

    def make_model(self):
        model = super().make_model()
        model[0].requires_grad_(False)
        return model

    def begin_epoch(self):
        super().begin_epoch()
        self.model[0].requires_grad_(self.epoch >= 1)


class GroupAddedLater(UnfrozenLater):
    replaces = ("used parameters", "optimizer", "rate")
    can_resume = False  # torch loads no state into an optimizer with fewer groups

    def make_optimizer(self):
        self.frozen = [parameter for parameter in self.model.parameters() if not parameter.requires_grad]
        return self.sgd([parameter for parameter in self.model.parameters() if parameter.requires_grad])

    def begin_epoch(self):
        super().begin_epoch()
        if self.epoch >= 1 and len(self.optimizer.param_groups) == 1:
            self.optimizer.add_param_group({"params": self.frozen, "lr": self.rate / 2})


class TiedWeights(Script):
    def make_model(self):
        model = super().make_model()
        model[2].weight = model[0].weight
        return model


class RareBranch(Script):
    """Few samples use the branch, so in a step it has a gradient on some workers, or on none."""

    replaces = ("used parameters",)
    needs = ("mean loss",)

    def make_model(self):
        model = super().make_model()
        model[4].branch = nn.Linear(WIDTH, 2).double()
        return model

    def loss(self, batch):
        x, _, rows = batch
        loss = super().loss(batch)
        chosen = x[rows % 11 == 3]
        if len(chosen):
            loss = loss + 0.1 * self.model[4].branch(chosen).square().sum() / len(x)
        return loss


class _SinglePrecision(nn.Linear):
    def forward(self, x):
        return super().forward(x.float()).double().tanh()


class MixedTypes(Script):
    replaces = ("types",)
    tolerance = 1e-5

    def make_model(self):
        model = super().make_model()
        model[3] = _SinglePrecision(WIDTH, WIDTH)
        return model


class Autocast(MixedTypes):
    is_exact = False
    is_exact_if_fixed = False

    def loss(self, batch):
        with torch.autocast("cpu"):
            return super().loss(batch)


class Dropout(Script):
    needs = ("step",)  # a line search needs a loss without noise
    is_exact = False

    def loss(self, batch):
        return super().loss((F.dropout(batch[0], 0.1), *batch[1:]))


class BatchNorm(Script):
    replaces = ("types",)
    needs = ("update",)
    cures = ("sync_batchnorm",)
    is_exact = False

    def make_model(self):
        model = super().make_model()
        model[3] = nn.Sequential(nn.Unflatten(1, (1, -1)), nn.BatchNorm1d(1).double(), nn.Flatten(), nn.Tanh())
        return model

    def step(self):
        super().step()
        if self.case.mode == "allreduce":
            assert len(self.run.gather(self.model[3][1].running_mean.clone()).unique()) == 1


class _StepNorm(nn.BatchNorm1d):
    """It trains only within a step, since other habits run the model on single workers."""

    def train(self, mode=True):
        return super().train(False)


class _ActivatedNorm(_StepNorm):
    def forward(self, x):
        return super().forward(x).tanh()


class _FunctionalNorm(_StepNorm):
    def forward(self, x):
        statistics = self.running_mean, self.running_var
        return F.batch_norm(x, *statistics, self.weight, self.bias, self.training, self.momentum, self.eps).tanh()


class NormWithActivation(Script):
    replaces = ("types",)
    needs = ("weight", "whole part")
    switches = ("sync_batchnorm",)
    norm = _ActivatedNorm

    def make_model(self):
        model = super().make_model()
        model[3] = nn.Sequential(nn.Unflatten(1, (1, -1)), self.norm(1).double().eval(), nn.Flatten())
        return model

    def update(self, batch):
        self.model[3][1].training = True
        super().update(batch)
        self.model[3][1].training = False


class FunctionalNorm(NormWithActivation):
    norm = _FunctionalNorm


class ActivationCheckpointing(Script):
    replaces = ("forward",)

    def forward(self, x):
        return checkpoint(self.model, x, use_reentrant=False)


class ReentrantCheckpointing(Script):
    """A parameter that the loss also uses elsewhere gets its gradient in two parts."""

    replaces = ("forward",)

    def forward(self, x):
        hidden = self.model[0](x.clone().requires_grad_())
        return checkpoint(self.model[1:], hidden, use_reentrant=True)


class Compiled(Script):
    replaces = ("forward",)

    def before_training(self):
        torch.compiler.reset()
        self.forward = torch.compile(self.model, backend="eager")
        super().before_training()
