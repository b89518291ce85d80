"""Derivatives through `nnlo.gather`, as functions of a model that gathers within and of an input that requires grad."""

import torch
from torch.autograd import forward_ad, grad
from torch.autograd.graph import get_gradient_edge

import nnlo


def centre(rows):
    """With equal parts, the gathered rows get the same gradient on all workers."""
    return rows - nnlo.gather(rows).mean(0) / 2


def by_backward(value, x):
    value.backward(inputs=[x])
    return x.grad


def by_half(x, function):
    half = (2 * x).chunk(2, 1)[1]
    return grad(function(half).sum(), half)[0].repeat(1, 3)[:, : x.shape[1]]


def after_the_gather(model, x):
    noise = torch.zeros_like(x, requires_grad=True)
    return by_backward((centre(model(x.detach())).sum(1, keepdim=True) + noise).sin().sum(), noise)


def gather_twice(rows):
    return nnlo.gather(rows.sin()) * nnlo.gather(rows.cos())


def forward_mode(model, x):
    with forward_ad.dual_level():
        return centre(forward_ad.make_dual(x, torch.ones_like(x)))


def second(model, x):
    (slopes,) = grad(model(x).sin().sum(), x, create_graph=True)
    return grad(slopes.sum(), x, create_graph=True)[0]


#: Each returns a derivative of the shape of `x`, which is that of one process.
OWN_ROWS = {
    "penalty": lambda model, x: grad(model(x).sum(), x, create_graph=True)[0],
    "no graph": lambda model, x: grad(model(x).sin().sum(), x)[0],
    "equal gradients": lambda model, x: grad(centre(x).sum(), x)[0],
    "edge": lambda model, x: grad(model(x).sin().sum(), [get_gradient_edge(x)])[0],
    "no leaf": lambda model, x: by_half(x, centre),
    "two gathers": lambda model, x: grad((x * gather_twice(x).mean(0)).sum(), x)[0],
    "zeros": lambda model, x: grad(0 * (x * gather_twice(x).mean(0)).sum(), x)[0],
    "second": second,
    "backward": lambda model, x: by_backward(model(x).sin().sum(), x),
    "after the gather": after_the_gather,
}
REFUSED = {
    "generator": lambda model, x: grad(nnlo.gather(model(x)).sum(), model.parameters(), create_graph=True),
    "own rows by weights": lambda model, x: grad(model(x).sum(), list(model.parameters())),
    "edge of a weight": lambda model, x: grad(model(x).sum(), [get_gradient_edge(next(model.parameters()))]),
    "inputs": lambda model, x: grad(nnlo.gather(model(x)).sum(), x),
    "unequal gradients": lambda model, x: grad(torch.dropout(nnlo.gather(x), 0.5, True).sum() * len(x), x),
    "no leaf": lambda model, x: by_half(x, nnlo.gather),
    "two gathers": lambda model, x: grad(gather_twice(x).sum(), x, create_graph=True),
    "torch.func": lambda model, x: torch.func.grad(lambda x: centre(x).sum())(x),
    "forward mode": forward_mode,
    "backward to weights": lambda model, x: model(x.detach()).sum().backward(),
    "backward to inputs": lambda model, x: nnlo.gather(model(x)).sum().backward(),
}
