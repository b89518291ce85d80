"""The calls behind v0_5_0/compiled.tar.xz: checkpoints after one epoch of models in torch.compile."""

import copy
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo

ARCHIVE = Path(__file__).parent / "v0_5_0" / "compiled.tar.xz"
PLACES = {"whole": [""], "parts": ["0", "2"]}
ROWS = torch.arange(24)
DATA = TensorDataset(torch.outer(ROWS, torch.arange(1.0, 5.0)).sin(), ROWS % 3)


def build():
    model = nn.Sequential(nn.Linear(4, 5, bias=False), nn.BatchNorm1d(5), nn.Linear(5, 3))
    for parameter in model.parameters():
        parameter.detach().copy_((torch.arange(parameter.numel()) % 7 / 8 - 0.375).view_as(parameter))
    model[2].bias.requires_grad = False
    return model


def compile_at(model, places):
    for place in filter(None, places):
        model.set_submodule(place, torch.compile(model.get_submodule(place), backend="eager"))
    return torch.compile(model, backend="eager") if "" in places else model


def fit(places, epochs, **options):
    """Returns the tensors of the trained model."""
    model = build()
    options |= {"optimizer": "momentum", "lr": 0.1, "split_batches": True, "verbose": False}
    nnlo.fit(compile_at(model, places), DataLoader(DATA, 8), epochs=epochs, **options)
    return [*model.parameters(), *model.buffers()]


def loop(places, epochs, **options):
    """Returns the tensors of the model, and of two averages: one prepared at the start, the other in the training."""
    model = build()
    averages = [compile_at(copy.deepcopy(model), places) for _ in range(2)]
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.5)
    with nnlo.init(verbose=False, **options) as run:
        model, optimizer, loader, _ = run.prepare(
            compile_at(model, places), optimizer, DataLoader(DATA, 8), averages[0]
        )
        for _ in run.epochs(epochs):
            run.prepare(averages[1])
            for x, y in loader:
                optimizer.zero_grad()
                run.backward(F.cross_entropy(model(x), y))
                optimizer.step()
                for average in averages:
                    for mean, parameter in zip(average.parameters(), model.parameters(), strict=True):
                        mean.detach().lerp_(parameter.detach(), 0.3)
    return [tensor for module in (model, *averages) for tensor in (*module.parameters(), *module.buffers())]
