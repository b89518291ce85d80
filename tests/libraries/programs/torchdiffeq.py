"""A neural ODE. An adaptive solver chooses its steps from the whole local batch."""

from functools import partial

import torch
from torchdiffeq import odeint_adjoint

from tests.libraries.harness import BATCH, fit, make_samples, measure


class Flow(torch.nn.Module):
    def __init__(self, solver):
        super().__init__()
        self.field = torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.Tanh())
        self.head = torch.nn.Linear(6, 2)
        self.solver = solver

    def forward(self, x):
        times = torch.tensor([0.0, 2.0])
        parameters = list(self.field.parameters())
        path = odeint_adjoint(lambda _, state: self.field(state), x, times, adjoint_params=parameters, **self.solver)
        return self.head(path[-1])


def train(solver, **options):
    return fit(Flow(solver), make_samples(), batch=BATCH, **options)


measure("torchdiffeq, fixed steps", partial(train, {"method": "rk4", "options": {"step_size": 1.0}}))
measure("torchdiffeq, adaptive steps", partial(train, {"method": "dopri5", "rtol": 1e-2, "atol": 1e-2}))
