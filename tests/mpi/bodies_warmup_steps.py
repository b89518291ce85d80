"""`warmup_steps` gives the weights of transformers' schedules, and `min_lr` those of torch's ReduceLROnPlateau."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.rank_files import shared_folder

transformers = pytest.importorskip("transformers")

test = bodies_test(ranks=(1, 3), seconds=180, others=())

X = torch.randn(29, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = X.sum(1, keepdim=True)
#: The last batch is short, so that steps are not in proportion to samples.
BATCHES = list(zip(X.split(12), Y.split(12), strict=True))
OPTIONS = {"loss": "mse", "optimizer": "sgd", "lr": 0.1, "batch": 12, "shuffle": False, "verbose": False}


def build():
    torch.manual_seed(0)
    return nn.Linear(4, 1).double()


def fit(comm, **options):
    model = build()
    nnlo.fit(model, (X, Y), (X, -Y), comm=comm, split_batches=True, **OPTIONS, **options)
    return model.state_dict()


def take_step(model, optimizer, step):
    x, y = BATCHES[step % len(BATCHES)]
    optimizer.zero_grad()
    nn.functional.mse_loss(model(x), y).backward()
    optimizer.step()


def train_by_transformers(schedule, warmup_steps, steps):
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    warmup = transformers.TrainingArguments.get_warmup_steps(SimpleNamespace(warmup_steps=warmup_steps), steps)
    scheduler = transformers.get_scheduler(schedule, optimizer, warmup, steps)
    for step in range(steps):
        take_step(model, optimizer, step)
        scheduler.step()
    return model.state_dict()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("schedule", "warmup_steps"), [("linear", 4), ("cosine", 0.25), ("linear", 0), ("linear", 20)])
def body_the_warmup_is_that_of_transformers(comm, schedule, warmup_steps):
    for length, steps in (({"epochs": 3}, 9), ({"rounds": 7}, 7)):
        weights = fit(comm, schedule=schedule, warmup_steps=warmup_steps, **length)
        torch.testing.assert_close(weights, train_by_transformers(schedule, warmup_steps, steps))


def body_a_run_resumes_within_its_warmup(comm):
    with shared_folder(comm) as folder:
        options = {"schedule": "linear", "warmup_steps": 5, "checkpoint": folder}
        fit(comm, epochs=1, **options)
        weights = fit(comm, epochs=3, restore=folder, **options)
    torch.testing.assert_close(weights, train_by_transformers("linear", 5, 9))


@pytest.mark.sampled(1)
def body_min_lr_is_that_of_torch_also_after_a_resume(comm):
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = ReduceLROnPlateau(optimizer, factor=0.5, patience=0, min_lr=0.03)
    for _ in range(6):
        for step in range(len(BATCHES)):
            take_step(model, optimizer, step)
        scheduler.step(nn.functional.mse_loss(model(X), -Y).item())
    assert optimizer.param_groups[0]["lr"] == 0.03

    options = {"schedule": "plateau", "schedule_params": {"by": 0.5, "patience": 0, "min_lr": 0.03}}
    torch.testing.assert_close(fit(comm, epochs=6, **options), model.state_dict())
    with shared_folder(comm) as folder:
        fit(comm, epochs=2, checkpoint=folder, **options)
        torch.testing.assert_close(fit(comm, epochs=6, restore=folder, **options), model.state_dict())
