"""A variational Gaussian process, which initialises itself in its first forward pass."""

from functools import partial

import gpytorch
from gpytorch.variational import CholeskyVariationalDistribution, VariationalStrategy

from tests.libraries.harness import BATCH, fit, make_samples, measure, show_need


class Process(gpytorch.models.ApproximateGP):
    def __init__(self, points):
        distribution = CholeskyVariationalDistribution(len(points), mean_init_std=0.1)
        super().__init__(VariationalStrategy(self, points, distribution))
        self.mean = gpytorch.means.ConstantMean()
        self.kernel = gpytorch.kernels.ScaleKernel(gpytorch.kernels.RBFKernel())

    def forward(self, x):
        return gpytorch.distributions.MultivariateNormal(self.mean(x), self.kernel(x))


def step(elbo, batch):
    x, y = batch
    return -elbo(elbo.model(x), y)


def train(calls_first, **options):
    x, _ = make_samples(2)
    model = Process(x[:5])
    if calls_first:
        model(x[:2])
    elbo = gpytorch.mlls.VariationalELBO(gpytorch.likelihoods.GaussianLikelihood(), model, num_data=len(x))
    return fit(elbo, (x, x.sum(1).sin()), step=step, batch=BATCH, **options)


measure("gpytorch, variational", partial(train, calls_first=True))
show_need(partial(train, calls_first=False))
