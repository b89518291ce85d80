"""One step of L-BFGS with many evaluations, in each way to write it."""

from functools import partial

import torch

import nnlo
from tests.support import loops
from tests.support.input_gradients import POINTS, draw, network, take_step

LIMIT = 1000
EVALUATIONS = 12


def lbfgs(model):
    return torch.optim.LBFGS(model.parameters(), lr=0.01, max_iter=EVALUATIONS, tolerance_grad=0, tolerance_change=0)


def fit(step, **options):
    options |= {"optimizer": lbfgs, "batch": POINTS, "epochs": 1, "verbose": False}
    return nnlo.fit(network(), draw(is_leaf=True)[1:], step=step, **{"stall_timeout": LIMIT, **options})


def fit_with_own_optimizer(compute_loss, **options):
    def differentiate(model, batch):
        loss = compute_loss(model, batch)
        loss.backward()
        return loss

    def step(model, batch, optimizer):
        take_step(optimizer, partial(differentiate, model, batch))
        return compute_loss(model, batch).detach()

    return fit(step, **options)


def train_in_a_loop(compute_loss, **options):
    model = network()
    with loops.running(**{"stall_timeout": LIMIT, **options}) as run:
        model, optimizer = run.prepare(model, lbfgs(model))
        for _ in run.steps(1):
            take_step(optimizer, partial(run.accumulate, partial(compute_loss, model), draw(is_leaf=True)[1:]))
