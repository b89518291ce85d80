"""Shards that leave a worker alone, or that cut its rounds short, get a warning with a fix that works."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.support.fedavg import BATCH, RATE, SHARDS, make_data, make_model

ALONE = "train on alone"
CUT = "cuts each round short"


def fit(shards, **options):
    """The history of a run in which each worker has the given number of batches."""
    y = torch.repeat_interleave(torch.tensor(shards))
    options = {"data_split": "label", "batch": 1, "epochs": 2, "scale": "off", "verbose": False, **options}
    data = torch.ones(len(y), 2), y
    return nnlo.fit(nn.Linear(2, len(shards)), data, comm=VirtualWorld(len(shards) + 1), **options)


@pytest.mark.parametrize(
    ("shards", "options", "words", "fix"),
    [
        ((3, 9), {"mode": "allreduce"}, f"{ALONE}|give `cycle_data`, or", {"cycle_data": True}),
        ((2, 3, 12), {"mode": "local", "sync_every": 2}, f"{ALONE}|2 to 12 batches", {"cycle_data": True}),
        ((3, 9), {"mode": "downpour"}, f"{ALONE}|mode='allreduce'|`data_split` even", {"data_split": "even"}),
        ((3, 7), {"mode": "local", "sync_every": 6}, f"{CUT}|give `cycle_data`, or", {"cycle_data": True}),
        ((3, 3), {"mode": "easgd", "sync_every": 12}, f"{CUT}|mode='local'|sync_every=3", {"sync_every": 3}),
        ((3, 3), {"mode": "downpour", "sync_every": 7, "data_split": None}, f"{CUT}|sync_every=6", {"sync_every": 6}),
        ((3, 3), {"mode": "allreduce", "sync_every": 4, "data_split": None}, f"{CUT}|sync_every=3", {"sync_every": 3}),
    ],
    ids=str,
)
def test_the_warning_names_a_fix_that_ends_it(shards, options, words, fix):
    [warning] = fit(shards, **options)["warnings"]
    assert [part for part in words.split("|") if part not in warning] == [], warning
    assert not fit(shards, **options | fix).get("warnings")


@pytest.mark.parametrize(
    ("shards", "options"),
    [
        ((1, 1, 2), {"mode": "allreduce"}),
        ((8, 10, 12), {"mode": "allreduce"}),
        ((3, 4), {"mode": "local", "sync_every": 4}),
        ((3, 3), {"mode": "local", "sync_every": 12}),
        ((3, 9), {"mode": "allreduce", "rounds": 3, "epochs": None}),
        ((3, 9), {"mode": "allreduce", "batch": "all"}),
        ((3, 9), {"mode": "dsgd", "sync_every": 12}),
    ],
    ids=str,
)
def test_right_programs_get_no_warning(shards, options):
    assert not fit(shards, **options).get("warnings")


def test_asynchronous_workers_that_share_all_samples_take_whole_rounds():
    history = fit((3, 3), mode="easgd", sync_every=6, data_split=None, epochs=4)
    assert sum(entry["updates"] for entry in history["epochs"]) == 4
    assert not history.get("warnings")


@pytest.mark.parametrize("sync_every", [8, 1000])  # the largest shard has 8 batches
def test_a_round_that_holds_every_shard_is_published_fedavg_and_gets_no_warning(sync_every):
    x, y = make_data()
    model = make_model()
    history = nnlo.fit(
        model, (x, y), mode="local", sync_every=sync_every, worker_optimizer="sgd",
        worker_optimizer_params={"lr": RATE}, batch=BATCH, shuffle=False, data_split="label", epochs=3,
        comm=VirtualWorld(4), verbose=False,
    )  # fmt: skip

    server = make_model()
    for _ in range(3):
        mean = 0
        for label, size in enumerate(SHARDS):
            client = copy.deepcopy(server)
            optimizer = torch.optim.SGD(client.parameters(), RATE)
            for rows in torch.where(y == label)[0].split(BATCH):
                optimizer.zero_grad()
                cross_entropy(client(x[rows]), y[rows]).backward()
                optimizer.step()
            mean = mean + size / len(y) * parameters_to_vector(client.parameters()).detach()
        vector_to_parameters(mean, server.parameters())
    torch.testing.assert_close(model.state_dict(), server.state_dict())
    assert not history.get("warnings")
