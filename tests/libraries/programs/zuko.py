"""A conditional normalizing flow, trained by its likelihood."""

import zuko

from tests.libraries.harness import BATCH, fit, make_samples, measure


def step(flow, x):
    return -flow(x[:, 2:]).log_prob(x[:, :2]).mean()


def train(**options):
    x, _ = make_samples()
    flow = zuko.flows.MAF(features=2, context=4, transforms=2, hidden_features=[8])
    return fit(flow, x, step=step, batch=BATCH, **options)


measure("zuko", train)
