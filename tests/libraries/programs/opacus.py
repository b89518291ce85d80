"""Differentially private SGD, whose optimizer replaces the averaged gradient by its own."""

import torch
import torch.nn.functional as F
from opacus import PrivacyEngine
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.libraries.harness import BATCH, EPOCHS, fit, make_classifier, make_samples, measure_refusal


def make_private(poisson_sampling):
    model = make_classifier()
    return PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=0.05),
        data_loader=DataLoader(TensorDataset(*make_samples()), batch_size=BATCH, drop_last=True),
        noise_multiplier=0.0,  # so that no random numbers explain a difference
        max_grad_norm=1.0,
        poisson_sampling=poisson_sampling,
    )


def train_in_loop(**options):
    run = nnlo.init(**options)
    model, optimizer, loader = run.prepare(*make_private(poisson_sampling=False))
    for _ in run.epochs(EPOCHS):
        for x, y in loader:
            optimizer.zero_grad()
            run.backward(F.cross_entropy(model(x), y))
            optimizer.step()
    run.finish()
    return model


def train_by_fit(**options):
    model, optimizer, loader = make_private(poisson_sampling=True)
    return fit(model, loader, optimizer=optimizer, **options)


measure_refusal("opacus in fit", train_by_fit, "cannot step")
measure_refusal("opacus in a custom loop", train_in_loop, "different weights")
