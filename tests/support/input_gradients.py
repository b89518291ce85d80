"""A physics-informed network whose points require a gradient, on each path that a batch can take."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import nnlo
from tests.support import loops

POINTS = 24
BATCH = 12
EPOCHS = 2


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(1, 4), nn.Tanh(), nn.Linear(4, 1))


def draw(is_leaf):
    """The tensor that the user has created, the points, and measured values."""
    leaf = torch.linspace(0, 1, POINTS)[:, None].clone().requires_grad_()
    x = leaf if is_leaf else leaf.sin()  # the first backward pass through the sine frees its graph
    return leaf, x, x.detach().exp()


def residual(model, batch):
    """For u' = u. The step counts on the points to require a gradient."""
    x, measured = batch
    u = model(x)
    (slope,) = torch.autograd.grad(u.sum(), x, create_graph=True)
    return (slope - u).square().mean() + (u - measured).square().mean()


def own_residual(model, batch):
    """For batches that nnlo converts, and so detaches. Released steps set the flag, which only a leaf allows."""
    batch[0].requires_grad = True
    return residual(model, batch)


def gathered_residual(model, batch):
    x, measured = batch
    u = model(x)
    (slope,) = torch.autograd.grad(u.sum(), x, create_graph=True)
    u, slope, measured = nnlo.gather((u, slope, measured))
    return (slope - u).square().mean() + (u - measured).square().mean()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def lbfgs(model):
    return torch.optim.LBFGS(model.parameters(), lr=0.1, max_iter=3)


def cut(x, u):
    return zip(x.split(BATCH), u.split(BATCH), strict=True)


class Stream(IterableDataset):
    def __init__(self, x, u):
        self.x = x
        self.u = u

    def __iter__(self):
        return zip(self.x, self.u, strict=True)


def take_step(optimizer, differentiate):
    def closure():
        optimizer.zero_grad()
        return differentiate()

    optimizer.step(closure)


def train_plainly(is_leaf, make_optimizer):
    model = network()
    optimizer = make_optimizer(model)
    _, x, u = draw(is_leaf)

    def differentiate(batch):
        loss = residual(model, batch)
        loss.backward()
        return loss

    for _ in range(EPOCHS):
        for points, measured in cut(x.detach(), u):
            take_step(optimizer, partial(differentiate, (points.requires_grad_(), measured)))
    return model


SOURCES = {
    "tensors": lambda x, u: (x, u),
    "beside numpy": lambda x, u: (x, u.numpy()),
    "loader": lambda x, u: DataLoader(TensorDataset(x, u), BATCH),
    "samples": lambda x, u: DataLoader(list(zip(x, u, strict=True)), BATCH),
    "stream": lambda x, u: DataLoader(Stream(x, u), BATCH),
}


def check_fit(comm, source, make_optimizer, is_leaf, step=residual, **options):
    leaf, x, u = draw(is_leaf)
    data = SOURCES[source](x, u)
    reading = {"batch": BATCH} if isinstance(data, tuple) else {}
    common = {"step": step, "comm": comm, **reading}
    options |= {"verbose": False, "shuffle": False} if reading else {"verbose": False}
    model = network()
    history = nnlo.fit(
        model, data, data, optimizer=make_optimizer, epochs=EPOCHS, split_batches=True, **common, **options
    )
    expected = train_plainly(is_leaf, make_optimizer)
    torch.testing.assert_close(model.state_dict(), expected.state_dict())
    loss = pytest.approx(residual(expected, (x, u)).item(), rel=1e-4)
    assert history["epochs"][-1]["val_loss"] == loss
    with torch.no_grad():
        assert list(nnlo.evaluate(model, data, **common).values()) == [loss]
    assert (leaf.grad is None) == (source == "beside numpy")


def check_loop(comm, source, make_optimizer, is_leaf, **options):
    model = network()
    with loops.running(comm, split_batches=True, **options) as run:
        model, optimizer = run.prepare(model, make_optimizer(model))
        loader = None if source == "run.split" else run.prepare(SOURCES[source](*draw(is_leaf)[1:]), train=True)

        def draw_batches():
            for number in range(POINTS // BATCH):  # as in a plain loop, each step needs a graph of its own
                yield run.split(list(cut(*draw(is_leaf)[1:]))[number])

        for _ in run.epochs(EPOCHS):
            for batch in draw_batches() if loader is None else loader:
                take_step(optimizer, partial(run.accumulate, partial(residual, model), batch))
    torch.testing.assert_close(model.state_dict(), train_plainly(is_leaf, make_optimizer).state_dict())


#: Each takes a communicator.
PATHS = {
    "fit, L-BFGS": partial(check_fit, source="tensors", make_optimizer=lbfgs, is_leaf=True),
    "fit, no leaf": partial(check_fit, source="loader", make_optimizer=lbfgs, is_leaf=False),
    "fit, numpy": partial(check_fit, source="beside numpy", make_optimizer=lbfgs, is_leaf=False, step=own_residual),
    "fit, samples": partial(check_fit, source="samples", make_optimizer=sgd, is_leaf=False),
    "fit, stream": partial(check_fit, source="stream", make_optimizer=lbfgs, is_leaf=False),
    "fit, micro-batches": partial(check_fit, source="tensors", make_optimizer=lbfgs, is_leaf=False, micro_batch=2),
    "fit, gathered micro-batches": partial(
        check_fit, source="tensors", make_optimizer=sgd, is_leaf=True, step=gathered_residual, micro_batch=2
    ),
    "loop, loader": partial(check_loop, source="loader", make_optimizer=lbfgs, is_leaf=True),
    "loop, stream": partial(check_loop, source="stream", make_optimizer=lbfgs, is_leaf=True),
    "loop, micro-batches": partial(check_loop, source="loader", make_optimizer=sgd, is_leaf=True, micro_batch=2),
    "run.split": partial(check_loop, source="run.split", make_optimizer=lbfgs, is_leaf=True),
    "run.split, micro-batches": partial(
        check_loop, source="run.split", make_optimizer=sgd, is_leaf=False, micro_batch=2
    ),
}
