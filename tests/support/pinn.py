"""Scripts for a physics-informed network that name no device, and so rely on torch's default one.

With a device as its argument, this is a program for mpirun -np 3.
"""

import sys

import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

import nnlo
from tests.support import loops
from tests.support.rank_files import shared_folder

POINTS = 14
BATCH = 8


class Solution(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(2, 4), nn.Tanh(), nn.Linear(4, 1))
        self.phases = torch.tensor([0.0, 1.0])

    def forward(self, x):
        return self.layers(x * torch.arange(1, 3) + self.phases)


class Points(Dataset):
    def __init__(self):
        self.x, self.u = grid()

    def __len__(self):
        return POINTS

    def __getitem__(self, index):
        return self.x[index] * torch.ones(1), self.u[index]


def grid():
    x = torch.linspace(0, 1, POINTS)[:, None]
    return x, x.exp()


def squared_error(output, target):
    return (torch.ones(1) * (output - target)).square().mean()


def residual(model, batch):
    """For u' = u, with measured values."""
    x = batch[0].clone().requires_grad_()
    u = model(x)
    (slope,) = torch.autograd.grad(u, x, torch.ones(u.shape), create_graph=True)
    return squared_error(slope, u) + squared_error(u, batch[1])


def lbfgs(model):
    return torch.optim.LBFGS(model.parameters(), lr=0.1, max_iter=2)


def take_step(run, model, optimizer, batch, step=residual):
    def closure():
        optimizer.zero_grad()
        loss = step(model, batch)
        run.backward(loss)
        return loss

    if isinstance(optimizer, torch.optim.LBFGS):
        optimizer.step(closure)
    else:
        closure()
        optimizer.step()


def train(run, loader, optimizer=loops.adamw, step=residual, epochs=2):
    model = Solution()
    model, optimizer, loader = run.prepare(model, optimizer(model), loader)
    for _ in run.epochs(epochs):
        for batch in loader:
            take_step(run, model, optimizer, batch, step)
    return model


def assert_same_weights(model, expected):
    torch.testing.assert_close(model.state_dict(), expected.state_dict())


def check_resumed_fit(comm, folder, optimizer, **options):
    loader = DataLoader(Points(), BATCH)
    options |= {"checkpoint": f"{folder}/checkpoint", "restore": "auto", "comm": comm, "verbose": False}
    for epochs in (1, 2):
        model = Solution()
        history = nnlo.fit(model, loader, grid(), step=residual, optimizer=optimizer(model), epochs=epochs, **options)
    expected = train(loops.Alone(), loader, optimizer)
    assert_same_weights(model, expected)
    assert abs(history["epochs"][-1]["val_loss"] - residual(expected, grid()).item()) < 1e-5
    x, _ = grid()
    torch.testing.assert_close(torch.as_tensor(nnlo.predict(model, x, comm=comm, verbose=False)), expected(x))


def check_resumed_loop(comm, folder, optimizer):
    loader = DataLoader(Points(), BATCH)
    for epochs in (1, 2):
        with loops.running(comm, split_batches=True, checkpoint=f"{folder}/checkpoint", restore="auto") as run:
            model = train(run, loader, optimizer, epochs=epochs)
            run.save(model, f"{folder}/model.safetensors")
    expected = train(loops.Alone(), loader, optimizer)
    assert_same_weights(model, expected)
    torch.testing.assert_close(load_file(f"{folder}/model.safetensors"), expected.state_dict(), check_device=False)


def check_split_steps(comm):
    """Adam and then L-BFGS, on all points."""
    expected = Solution()
    for optimizer in (loops.adamw(expected), lbfgs(expected)):
        take_step(loops.Alone(), expected, optimizer, grid())
    model = Solution()
    with loops.running(comm, split_batches=True) as run:
        model, *optimizers = run.prepare(model, loops.adamw(model), lbfgs(model))
        for step in run.steps(2):
            take_step(run, model, optimizers[step], run.split(grid()))
    assert_same_weights(model, expected)


def check_loss_and_metric(comm, **options):
    """All workers together take one step in each epoch."""
    model = Solution()
    options |= {"loss": squared_error, "metrics": [squared_error], "optimizer": loops.adamw, "verbose": False}
    history = nnlo.fit(model, grid(), Points(), epochs=2, comm=comm, **options)
    loader = DataLoader(TensorDataset(*grid()), POINTS)
    expected = train(loops.Alone(), loader, step=lambda model, batch: squared_error(model(batch[0]), batch[1]))
    assert_same_weights(model, expected)
    x, u = grid()
    assert abs(history["epochs"][-1]["val_squared_error"] - squared_error(expected(x), u).item()) < 1e-5


def main(device):
    if device == "standin":
        import tests.support.standin  # noqa: F401
    from nnlo.comm.mpi.lifecycle import MPI

    comm = MPI.COMM_WORLD
    torch.set_default_device(torch.device(device, comm.rank % torch.accelerator.device_count()))
    with shared_folder(comm) as folder:
        check_resumed_fit(comm, f"{folder}/fit", lbfgs, split_batches=True)
        check_resumed_loop(comm, f"{folder}/loop", loops.adamw)
    check_split_steps(comm)
    check_loss_and_metric(comm, batch=POINTS, split_batches=True)
    check_loss_and_metric(comm, batch=POINTS // 2, mode="downpour", synchronous=True)


if __name__ == "__main__":
    main(sys.argv[1])
