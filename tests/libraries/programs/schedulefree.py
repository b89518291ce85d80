"""An optimizer that keeps other weights for evaluation than for training."""

import schedulefree
import torch.nn.functional as F
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.libraries.harness import BATCH, EPOCHS, make_classifier, make_samples, measure


def train_in_loop(**options):
    run = nnlo.init(**options)
    model = make_classifier()
    optimizer = schedulefree.AdamWScheduleFree(model.parameters(), lr=0.02)
    loader = DataLoader(TensorDataset(*make_samples()), batch_size=BATCH, shuffle=True)
    model, optimizer, loader = run.prepare(model, optimizer, loader)
    for _ in run.epochs(EPOCHS):
        optimizer.train()
        for x, y in loader:
            optimizer.zero_grad()
            run.backward(F.cross_entropy(model(x), y))
            optimizer.step()
        optimizer.eval()
    run.finish()
    return model


def train_by_fit(**options):
    model = make_classifier()
    optimizer = schedulefree.AdamWScheduleFree(model.parameters(), lr=0.02)
    optimizer.train()
    x, y = make_samples()
    history = nnlo.fit(model, (x, y), (x, y), optimizer=optimizer, batch=BATCH, epochs=EPOCHS, **options)
    at_training_weights = F.cross_entropy(model(x), y).item()
    optimizer.eval()
    at_evaluation_weights = F.cross_entropy(model(x), y).item()
    recorded = history["epochs"][-1]["val_loss"]
    assert abs(recorded - at_training_weights) < 1e-5 < abs(recorded - at_evaluation_weights)
    return model


measure("schedulefree in a custom loop", train_in_loop)
measure("schedulefree in fit", train_by_fit)
