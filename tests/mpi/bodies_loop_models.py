"""The table of models in plain loops on three ranks, against one process without nnlo."""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

from tests.integration.models import workloads
from tests.mpi.bodies import bodies_test
from tests.support.loops import Alone, assert_alike_on_all, assert_close, running, train

# In one job, since each of its ranks imports the libraries of the models.
pytestmark = pytest.mark.sampled(mpi="mpich")
test = bodies_test(ranks=(3,), seconds=120)


def mean_over_workers(loss, model, batch):
    """The mean loss of batches of 2 that are each normalised alone; the model gets the mean of their buffers."""
    losses = []
    copies = []
    for own in zip(*(tensor.split(2) for tensor in batch), strict=True):
        buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}
        losses.append(loss(partial(torch.func.functional_call, model, buffers), own))
        copies.append(buffers)
    for name, buffer in model.named_buffers():
        buffer.copy_(sum(buffers[name] for buffers in copies) / len(copies))
    return sum(losses) / len(losses)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "name", ["masked_transformer", "packed_lstm", "vae", "experts", "mean_teacher", "graph_batch", "resnet"]
)
def body_the_table_of_models(comm, name):
    """16 samples in batches of 2: the last step has two batches for three workers."""
    torch.manual_seed(0)
    one = getattr(workloads, name)()
    settings = {"optimizer": one.optimizer, "loss": one.loss, "clip": 0.5}
    whole = DataLoader(one.samples, 6, collate_fn=one.collate)
    reference = {"loss": partial(mean_over_workers, one.loss)} if one.has_batch_norm else {}
    expected = train(Alone(), copy.deepcopy(one.model), whole, **settings | reference)
    with running(comm) as run:
        state = train(run, one.model, DataLoader(one.samples, 2, collate_fn=one.collate), **settings)
        assert_alike_on_all(run, state)
    assert_close(state, expected)


@pytest.mark.sweep
@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["causal_lm", "lora"])
def body_language_models(comm, name):
    def loss(model, batch):
        return model(**batch).loss, (batch["labels"][:, 1:] >= 0).sum()

    torch.manual_seed(0)
    one = getattr(workloads, name)()
    loaders = [DataLoader(one.samples, size, collate_fn=one.collate) for size in (6, 2)]
    expected = train(Alone(), copy.deepcopy(one.model), loaders[0], loss=loss)
    with running(comm) as run:
        assert_close(train(run, one.model, loaders[1], loss=loss), expected)
