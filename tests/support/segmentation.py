"""Programs whose samples depend on each other, to train with a team and with a plain loop."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo

LR = 0.1
EPOCHS = 2
#: On three ranks, the parts have 3, 3 and 2 samples, and those of the last batch 3, 2 and none.
BATCH = 8
SAMPLES = 21

Loss = Callable[[Tensor, Tensor], Tensor]


def dice(output: Tensor, labels: Tensor) -> Tensor:
    foreground = output.softmax(1)[:, 1]
    return 1 - 2 * (foreground * labels).sum() / (foreground.sum() + labels.sum())


def contrastive(output: Tensor, labels: Tensor) -> Tensor:
    similarities = output.flatten(1) @ labels.repeat(1, 2, 1).flatten(1).to(output.dtype).T
    return F.cross_entropy(similarities / 10, torch.arange(len(output), device=output.device))


def make_model(has_norm: bool = True) -> nn.Module:
    torch.manual_seed(0)
    norm = nn.BatchNorm2d(3) if has_norm else nn.Identity()
    return nn.Sequential(nn.Conv2d(1, 3, 1), norm, nn.Tanh(), nn.Conv2d(3, 2, 1)).double()


def make_loader(is_padded: bool = False) -> DataLoader[Any]:
    generator = torch.Generator().manual_seed(1)
    images = torch.randn(SAMPLES, 1, 4, 4, dtype=torch.float64, generator=generator)
    images += torch.arange(SAMPLES).view(-1, 1, 1, 1) % 4
    labels = (images[:, 0] > 1.5).long()
    if is_padded:
        labels[:3] = -100  # the whole part of the leader
        labels[::2, 2:] = -100
    return DataLoader(TensorDataset(images, labels), BATCH)


def train_plainly(model: nn.Module, loader: DataLoader[Any], loss: Loss) -> float:
    """Train in a plain loop; returns the loss in eval mode on the first batch."""
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    for _ in range(EPOCHS):
        for images, labels in loader:
            optimizer.zero_grad()
            loss(model(images), labels).backward()
            optimizer.step()
    images, labels = next(iter(loader))
    return loss(model.eval()(images), labels).item()


def check_fit(
    comm: Any, model: nn.Module, loader: DataLoader[Any], plain_loss: Loss, is_rank_zero: bool = True, **options: Any
) -> None:
    """Assert that `fit` gives the weights, the buffers and the validation loss of a plain loop."""
    plain = copy.deepcopy(model)
    score = train_plainly(plain, loader, plain_loss)
    validation = DataLoader(TensorDataset(*next(iter(loader))), BATCH)
    options = {"mode": "downpour", "optimizer": "sgd", "lr": LR, "epochs": EPOCHS, "verbose": False, **options}
    if "step" not in options:
        options["loss"] = plain_loss
    history = nnlo.fit(model, loader, val_data=validation, comm=comm, **options)
    if is_rank_zero:
        torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=1e-9, atol=1e-12)
        torch.testing.assert_close(history["epochs"][-1]["val_loss"], score, rtol=1e-9, atol=0)
        assert history["epochs"][-1]["samples"] == EPOCHS * SAMPLES
