"""FedAvg in plain torch, on three shards of unequal sizes, and the same training by nnlo."""

import copy
import itertools

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import nnlo

#: The samples of each class, which is the shard of one worker. The first ends with a short batch.
SHARDS = (6, 12, 32)
BATCH = 4
RATE = 0.1


def make_data():
    y = torch.repeat_interleave(torch.tensor(SHARDS))
    return torch.randn(len(y), 4, generator=torch.Generator().manual_seed(0)), y


def make_model():
    torch.manual_seed(0)
    return nn.Linear(4, len(SHARDS))


def fit_fedavg(comm, **options):
    model = make_model()
    history = nnlo.fit(
        model, make_data(), mode="local", cycle_data=True, worker_optimizer="sgd", worker_optimizer_params={"lr": RATE},
        batch=BATCH, shuffle=False, data_split="label", comm=comm, verbose=False, **options,
    )  # fmt: skip
    return model, history


def fedavg(local_steps, epochs=None, rounds=None):
    """The model and the number of rounds. A client's weights count by the samples that it has used in the round."""
    x, y = make_data()
    server = make_model()
    shards = [itertools.cycle(torch.where(y == label)[0].split(BATCH)) for label in range(len(SHARDS))]
    samples_done = 0
    for number in itertools.count(1):
        total = 0
        samples = 0
        for shard in shards:
            client = copy.deepcopy(server)
            optimizer = torch.optim.SGD(client.parameters(), RATE)
            batches = list(itertools.islice(shard, local_steps))
            for rows in batches:
                optimizer.zero_grad()
                cross_entropy(client(x[rows]), y[rows]).backward()
                optimizer.step()
            used = sum(map(len, batches))
            total = total + used * parameters_to_vector(client.parameters()).detach()
            samples += used
        vector_to_parameters(total / samples, server.parameters())
        samples_done += samples
        if number == rounds or (epochs and samples_done >= epochs * len(y)):
            return server, number
