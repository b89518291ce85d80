"""Sharpness-aware minimization, which takes two gradients for each step."""

import torch
import torch.nn.functional as F
from pytorch_optimizer import SAM
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.libraries.harness import BATCH, EPOCHS, make_classifier, make_samples, measure


def train(**options):
    run = nnlo.init(**options)
    model = make_classifier()
    optimizer = SAM(model.parameters(), torch.optim.SGD, lr=0.05, momentum=0.9)
    loader = DataLoader(TensorDataset(*make_samples()), batch_size=BATCH, shuffle=True)
    model, _, loader = run.prepare(model, optimizer.base_optimizer, loader)
    for _ in run.epochs(EPOCHS):
        for x, y in loader:
            run.backward(F.cross_entropy(model(x), y))
            optimizer.first_step(zero_grad=True)
            run.backward(F.cross_entropy(model(x), y))
            optimizer.second_step(zero_grad=True)
    run.finish()
    return model


measure("SAM (pytorch_optimizer)", train)
