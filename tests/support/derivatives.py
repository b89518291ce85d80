"""Derivatives through `nnlo.gather`, as functions of a model that gathers within and of an input that requires grad."""

from functools import partial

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


def gathered_value(model, x):
    return nnlo.gather(model(x)).sin().mean()


def backward_after_the_gather(model, x, is_tracked):
    output = nnlo.gather(model(x if is_tracked else x.detach()))
    noise = torch.zeros_like(output, requires_grad=True)
    (output + noise).sin().mean().backward()
    model.zero_grad()
    return noise.grad.norm().expand_as(x)


def sign_by_backward(model, x):
    gathered_value(model, x).backward()
    model.zero_grad()
    return x.grad.sign()


def drop_derivative(model, x, weights):
    grad(gathered_value(model, x), weights)
    return torch.zeros_like(x)


def detach_centre(rows):
    return (rows - nnlo.gather(rows).mean(0).detach()).sin()


def take_jvp(model, x):
    return torch.func.jvp(detach_centre, (x.detach(),), (x.detach(),))[1]


def take_tangent(model, x):
    """Virtual ranks cannot run this or `take_jvp`: torch keeps the level of forward mode for the whole process."""
    with forward_ad.dual_level():
        return forward_ad.unpack_dual(detach_centre(forward_ad.make_dual(x.detach(), x.detach()))).tangent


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
#: Each returns something of the shape of `x` that is as in one process, although nnlo cannot tell.
UNCERTAIN = {
    "backward after the gather": partial(backward_after_the_gather, is_tracked=False),
    "backward to both sides": partial(backward_after_the_gather, is_tracked=True),
    "sign by backward": sign_by_backward,
    "sign by backward with inputs": lambda model, x: by_backward(gathered_value(model, x), x).sign(),
    "sign for no leaf": lambda model, x: by_half(x, lambda half: nnlo.gather(half).sin()).sign(),
    "generator": lambda model, x: drop_derivative(model, x, model.parameters()),
    "dict": lambda model, x: drop_derivative(model, x, dict(model.named_parameters())),
    "edge of a weight": lambda model, x: drop_derivative(model, x, [get_gradient_edge(next(model.parameters()))]),
}
REFUSED = {
    "inputs": lambda model, x: grad(nnlo.gather(model(x)).sum(), x),
    "unequal gradients": lambda model, x: grad(torch.dropout(nnlo.gather(x), 0.5, True).sum() * len(x), x),
    "two gathers": lambda model, x: grad(gather_twice(x).sum(), x, create_graph=True),
    "torch.func": lambda model, x: torch.func.grad(lambda x: centre(x).sum())(x),
    "vmap": lambda model, x: torch.vmap(centre, 1)(x.detach()),
    "forward mode": forward_mode,
}
