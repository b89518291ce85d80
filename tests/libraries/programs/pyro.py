"""Bayesian regression by the ELBO as a module, whose guide draws the weights in each step."""

import pyro
import pyro.distributions as dist
import torch
from pyro.infer.autoguide import AutoNormal

import nnlo
from tests.libraries.harness import BATCH, fit, make_samples, measure, show_need

pyro.settings.set(module_local_params=True)


class Regression(pyro.nn.PyroModule):
    def forward(self, x, y):
        weights = pyro.sample("weights", dist.Normal(torch.zeros(6), 1.0).to_event(1))
        with pyro.plate("data", 64, subsample=x):
            pyro.sample("y", dist.Normal(x @ weights, 1.0), obs=y)


def step(elbo, batch):
    return elbo(*batch) / 64


def step_with_same_draws(elbo, batch):
    with nnlo.same_random():
        return step(elbo, batch)


def train(**options):
    x, _ = make_samples()
    y = x.sum(1)
    model = Regression()
    elbo = pyro.infer.Trace_ELBO()(model, AutoNormal(model))
    elbo(x[:2], y[:2])  # creates the guide's parameters
    return fit(elbo, (x, y), batch=BATCH, **options)


measure("pyro, the ELBO as a module", lambda **options: train(step=step_with_same_draws, **options))
show_need(lambda **options: train(step=step, **options))
