"""torch's pruning in the last epoch, and its parametrizations."""

import torch
import torch.nn.functional as F
from torch.nn.utils import parametrizations, prune
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.libraries.harness import BATCH, EPOCHS, fit, make_classifier, make_samples, measure


def train_and_prune(**options):
    run = nnlo.init(**options)
    model = make_classifier()
    prune.identity(model[1], "weight")
    loader = DataLoader(TensorDataset(*make_samples()), batch_size=BATCH, shuffle=True)
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
    for epoch in run.epochs(EPOCHS):
        if epoch == EPOCHS - 1:
            prune.l1_unstructured(model[1], "weight", 0.5)
        for x, y in loader:
            optimizer.zero_grad()
            run.backward(F.cross_entropy(model(x), y))
            optimizer.step()
    run.finish()
    return model


def train_parametrized(**options):
    model = torch.nn.Sequential(
        parametrizations.weight_norm(torch.nn.Linear(6, 8)),
        parametrizations.orthogonal(torch.nn.Linear(8, 8)),
        parametrizations.spectral_norm(torch.nn.Linear(8, 2)),
    )
    return fit(model, make_samples(), batch=BATCH, **options)


measure("torch.nn.utils.prune", train_and_prune)
measure("torch.nn.utils.parametrizations", train_parametrized)
