"""A model and an optimizer with the dtypes that safetensors lacks, and three ways to train them."""

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.tensors.named import as_bytes

DTYPES = (torch.complex128, torch.complex32, torch.float8_e4m3fn, torch.float8_e5m2fnuz, torch.uint16, torch.uint64)
X = torch.linspace(-1, 1, 32, dtype=torch.float64).view(8, 4)


class Spectral(nn.Linear):
    def __init__(self, seed=0):
        torch.manual_seed(seed)
        super().__init__(4, 1, dtype=torch.complex128)
        self.gain = nn.Parameter(torch.ones(1, dtype=torch.float64))
        self.register_buffer("phase", torch.randn(4, dtype=torch.complex128))
        self.register_buffer("conjugate", self.phase.conj())
        for number, dtype in enumerate(DTYPES):
            self.register_buffer(f"constant{number}", (9 * torch.rand(3)).to(dtype))
            self.register_buffer(f"changing{number}", torch.zeros(()).to(dtype))

    def forward(self, x):
        for number in range(len(DTYPES) if self.training else 0):
            self.get_buffer(f"changing{number}").copy_(9 * self.gain.detach()[0])
        return super().forward(x * self.conjugate).abs() * self.gain


class Keeping(torch.optim.Adam):
    def step(self, closure=None):
        super().step(closure)
        for state in self.state.values():
            for dtype in DTYPES:
                state.setdefault(str(dtype), state["step"].to(dtype))


def describe(tensors):
    return {name: (value.dtype, value.shape, as_bytes(value).tolist()) for name, value in tensors.items()}


def train_plainly(model, optimizer, loader, epochs, backward=torch.Tensor.backward):
    for _ in epochs:
        for x, y in loader:
            optimizer.zero_grad()
            backward(nn.functional.mse_loss(model(x), y))
            optimizer.step()


def fit(model, optimizer, loader, epochs, **options):
    nnlo.fit(model, loader, loss=nn.MSELoss(), optimizer=optimizer, epochs=epochs, split_batches=True, **options)


def loop(model, optimizer, loader, epochs, **options):
    run = nnlo.init(split_batches=True, **options)
    prepared = run.prepare(model, optimizer, loader)
    run.state["numbers"] = [epochs * 1j, np.complex64(epochs), np.full(1, epochs * 1j)]
    train_plainly(*prepared, run.epochs(epochs), run.backward)
    run.finish()
    assert run.state["numbers"] == [1j, 1, 1j]


def make():
    model = Spectral()
    return model, Keeping(model.parameters(), 0.1), DataLoader(TensorDataset(X, X[:, :1].square()), 4)
