"""A small model with hooks and callbacks as users write them, trained by `nnlo.fit` and by plain torch."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.support.jobs import labelled

X, Y = map(torch.from_numpy, labelled(24))
BATCHES = DataLoader(TensorDataset(X, Y), 6)


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 6), nn.Tanh(), nn.Linear(6, 4))


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1)


def fit(model, data=BATCHES, **options):
    return nnlo.fit(
        model, data, **{"loss": F.cross_entropy, "optimizer": sgd, "epochs": 1, "verbose": False, **options}
    )


def train_plainly(model, optimizer, loss=F.cross_entropy):
    for x, y in BATCHES:
        model.zero_grad()
        loss(model(x), y).backward()
        optimizer.step()
    return model.state_dict()


def with_step_hooks(outer):
    def clip(*_):
        nn.utils.clip_grad_norm_(outer.parameters(), 0.1)

    def clamp(*_):
        outer[0].weight.data = outer[0].weight.data.clamp(-0.2, 0.2)

    def create(model):
        optimizer = sgd(model)
        optimizer.register_step_pre_hook(clip)
        optimizer.register_step_post_hook(clamp)
        return optimizer

    return create


class AfterEpoch(nnlo.Callback):
    def __init__(self, change):
        self.change = change

    def on_epoch_end(self, epoch, logs):
        self.change(self.manager)
