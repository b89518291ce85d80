"""Steps that work on their gradients after `nnlo.average_gradients`, in `nnlo.fit` and in a plain loop."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import TensorDataset

import nnlo
from tests.support.manual_steps import X, get_optimizers, make_model

#: Three workers get unequal parts of a batch of 8, and one of them gets nothing of the last batch.
DATA = X[:26]


def compute_loss(model, x):
    return F.softplus(-model[1](model[0](x))).mean()


def clip(optimizer):
    nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], 0.02)


def for_each_optimizer(descend):
    def step(model, batch, optimizers):
        for optimizer in optimizers:
            optimizer.zero_grad()
            loss = compute_loss(model, batch[0])
            loss.backward()
            descend(model, batch[0], optimizer)
        return loss

    return step


def by_norm(model, x, optimizer):
    nnlo.average_gradients(optimizer)
    clip(optimizer)
    optimizer.step()


def by_value(model, x, optimizer):
    nnlo.average_gradients(optimizer)
    nn.utils.clip_grad_value_(optimizer.param_groups[0]["params"], 0.005)
    optimizer.step()


def twice(model, x, optimizer):
    nnlo.average_gradients(optimizer)
    by_norm(model, x, optimizer)


def second_backward(model, x, optimizer):
    nnlo.average_gradients(optimizer)
    clip(optimizer)
    compute_loss(model, 2 * x).backward()
    optimizer.step()


def second_backward_on_one_worker(model, x, optimizer):
    nnlo.average_gradients(optimizer)
    clip(optimizer)
    is_chosen = x[:, 0] == DATA[4, 0]
    if is_chosen.any():
        (model[1](model[0](x[is_chosen])).sum() / len(x)).backward()
    optimizer.step()


def assigned(model, x, optimizer):
    nnlo.average_gradients(optimizer)
    parameter = optimizer.param_groups[0]["params"][0]
    (parameter.grad,) = torch.autograd.grad(compute_loss(model, 2 * x), parameter)
    optimizer.step()


def skipped(model, x, optimizer):
    nnlo.average_gradients(optimizer)
    if optimizer.param_groups[0]["params"][0].grad[0, 0] > 0:
        optimizer.step()


def without_gradients(model, x, optimizer):
    optimizer.zero_grad()
    parameter = optimizer.param_groups[0]["params"][0]
    optimizer.param_groups[0]["weight_decay"] = 0.1  # which tells a gradient of zeros from none
    compute_loss(model, x).backward(inputs=[parameter])
    by_norm(model, x, optimizer)


def in_closure(model, x, optimizer):
    def closure():
        optimizer.zero_grad()
        loss = compute_loss(model, x)
        loss.backward()
        nnlo.average_gradients(optimizer)
        clip(optimizer)
        return loss

    loss = optimizer.step(closure)
    with torch.no_grad():
        model[0].bias += 0.1 * loss  # which must be the mean loss


CASES = {
    descend.__name__: for_each_optimizer(descend)
    for descend in (
        *(by_norm, by_value, twice, second_backward, second_backward_on_one_worker),
        *(assigned, skipped, without_gradients, in_closure),
    )
}


def make_scaled_step(find_scaler):
    """A step whose gradient overflows for the first sample, which only one worker has."""

    def step(model, batch, optimizers):
        (x,) = batch
        scaler = find_scaler(optimizers)
        for optimizer in optimizers:
            optimizer.zero_grad()
            output = model[1](model[0](x))
            output.register_hook(lambda gradient: gradient / (x[:, :1] != DATA[0, 0]))
            loss = F.softplus(-output).mean()
            scaler.scale(loss).backward()
            nnlo.average_gradients(optimizer)
            scaler.unscale_(optimizer)
            clip(optimizer)
            scaler.step(optimizer)
        scaler.update()
        return loss

    return step


def get_scaled_optimizers(model):
    optimizers = get_optimizers(model)
    optimizers[0].scaler = torch.amp.GradScaler("cpu", growth_interval=2)
    return optimizers


def fit(step, comm, create=get_optimizers, **options):
    model = make_model()
    options = {"batch": 8, "epochs": 2, "split_batches": True, "shuffle": False, "verbose": False, **options}
    history = nnlo.fit(model, TensorDataset(DATA), step=step, optimizer=create, comm=comm, **options)
    return parameters_to_vector(model.parameters()), history


def plain_loop(step, create=get_optimizers):
    model = make_model()
    optimizers = create(model)
    for rows in DATA.split(8) * 2:
        step(model, [rows], optimizers)
    return parameters_to_vector(model.parameters())
