"""Training steps for plain torch and for `nnlo.fit`, and the comparison of the two with SyncBatchNorm."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo

X = torch.randn(29, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
SGD = {"optimizer": "sgd", "lr": 0.5, "epochs": 1, "verbose": False}


def train_plain(model, batches, step):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for batch in batches:
        optimizer.zero_grad()
        step(model, batch).backward()
        optimizer.step()
    return model


def seeded(make, *arguments):
    torch.manual_seed(0)
    return make(*arguments)


def normalised(kind):
    layers = [nn.Unflatten(1, (2, 2)), kind(2, momentum=None), nn.Flatten(), nn.Linear(4, 5), kind(5), nn.Tanh()]
    return nn.Sequential(*layers, nn.Linear(5, 3))


def entropy(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1], torch.tensor([1.0, 5.0, 0.2]))


def plain_entropy(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def manual_step(model, batch, optimizers):
    optimizers[0].zero_grad()
    plain_entropy(model, batch).backward()
    optimizers[0].step()


NORM_CASES = [
    (plain_entropy, {}),
    (entropy, {"loss": nn.CrossEntropyLoss(torch.tensor([1.0, 5.0, 0.2]))}),
    (plain_entropy, {"step": manual_step, "optimizer": lambda model: [torch.optim.SGD(model.parameters(), 0.5)]}),
]


def check_sync_batch_norm(comm, workers, step, options):
    """With 2 workers the last step has batches of 4 and 1; with 3 also a worker without one."""
    model = seeded(normalised, nn.SyncBatchNorm)
    nnlo.fit(model, DataLoader(TensorDataset(X, Y), 4), mode="allreduce", comm=comm, **{**SGD, **options})
    plain = train_plain(seeded(normalised, nn.BatchNorm1d), DataLoader(TensorDataset(X, Y), 4 * workers), step)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), atol=1e-5, rtol=1e-4)
    assert "forward" not in vars(model[1])
