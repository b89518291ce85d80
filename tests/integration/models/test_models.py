"""What a plain torch loop trains, `fit` trains to the same weights; and every kind of mode trains these models."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.integration.models import workloads
from tests.integration.models.workloads import SAMPLES

BATCH = 4
EPOCHS = 3
WORKLOADS = [
    pytest.param(workloads.causal_lm, marks=pytest.mark.slow),
    pytest.param(workloads.lora, marks=pytest.mark.slow),
    workloads.resnet,
    workloads.masked_transformer,
    workloads.packed_lstm,
    workloads.vae,
    workloads.experts,
    workloads.mean_teacher,
    workloads.graph_batch,
    workloads.lazy,
    workloads.own_state_dict,
    workloads.quantised,
]
SYNCHRONOUS = {
    "one process": (1, {}),
    "two workers": (2, {"synchronous": True}),
    "allreduce": (2, {"mode": "allreduce"}),
}
#: The workers of the row with `split_batches`, among which a batch has unequal parts.
SPLIT_WORKERS = 3


@pytest.fixture(params=WORKLOADS)
def workload(request):
    if request.param is workloads.quantised and request.config.getoption("--device") == "standin":
        pytest.skip("the stand-in cannot resize tensors")
    torch.manual_seed(0)
    return request.param()


def train(model, samples, collate, workers, **arguments):
    loader = DataLoader(samples, BATCH, shuffle=True, collate_fn=collate)
    comm = VirtualWorld(1 + workers) if workers > 1 else None
    return nnlo.fit(model, loader, epochs=EPOCHS, comm=comm, verbose=False, **arguments)


def rows_of_steps(workers, options):
    """For each step, the rows of each worker. They depend on the seed and on the sizes, and not on the model."""
    batches = []

    def step(model, rows):
        batches.append(rows.tolist())
        return model.weight.sum()

    train(nn.Linear(1, 1), list(range(SAMPLES)), torch.tensor, workers, step=step, **options)
    batches = batches[-EPOCHS * SAMPLES // BATCH :]  # those before are checks
    assert sorted(row for rows in batches for row in rows) == sorted(list(range(SAMPLES)) * EPOCHS)
    return [batches[first : first + workers] for first in range(0, len(batches), workers)]


def train_plainly(workload, steps):
    model = copy.deepcopy(workload.model)
    optimizer = workload.optimizer(model)
    for step in steps:
        parts = step if workload.has_batch_norm else [[row for rows in step for row in rows]]
        optimizer.zero_grad()
        for rows in parts:
            (workload.loss(model, workload.collate([workload.samples[row] for row in rows])) / len(parts)).backward()
        optimizer.step()
    return model


def loss_of(workload):
    return workload.loss(copy.deepcopy(workload.model), workload.collate(workload.samples)).item()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("way", SYNCHRONOUS)
def test_the_weights_are_those_of_a_plain_loop(workload, way):
    workers, options = SYNCHRONOUS[way]
    expected = train_plainly(workload, rows_of_steps(workers, options))
    model = workload.model
    train(
        model,
        workload.samples,
        workload.collate,
        workers,
        optimizer=workload.optimizer,
        **workload.arguments,
        **options,
    )
    torch.testing.assert_close(dict(model.named_parameters()), dict(expected.named_parameters()), atol=1e-5, rtol=0)
    if workers == 1:
        torch.testing.assert_close(dict(model.named_buffers()), dict(expected.named_buffers()), atol=1e-5, rtol=0)


@pytest.mark.sampled(1)
def test_split_batches_give_the_weights_of_one_process(workload):
    expected = train_plainly(workload, rows_of_steps(1, {"split_batches": True}))
    options = {"mode": "allreduce", "split_batches": True, "sync_batchnorm": workload.has_batch_norm}
    model = workload.model
    arguments = {"optimizer": workload.optimizer, **workload.arguments, **options}
    history = train(model, workload.samples, workload.collate, SPLIT_WORKERS, **arguments)
    torch.testing.assert_close(dict(model.named_parameters()), dict(expected.named_parameters()), atol=1e-5, rtol=0)
    assert not [warning for warning in history.get("warnings", []) if "mean over" in warning]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("mode", ["downpour", "local", "dsgd"])
def test_other_modes_lower_the_loss(workload, mode):
    before = loss_of(workload)
    history = train(
        workload.model,
        workload.samples,
        workload.collate,
        2,
        mode=mode,
        optimizer=workload.optimizer,
        **workload.arguments,
    )
    assert history["epochs"][-1]["samples"] == SAMPLES * EPOCHS
    assert loss_of(workload) < before
