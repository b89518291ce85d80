"""--cycle-data: every worker of a collective takes a full round of batches, whatever the size of its shard."""

import copy
import itertools
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, WeightedRandomSampler

import nnlo
from nnlo.comm.costs import Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support.fedavg import BATCH, RATE, SHARDS, fedavg, fit_fedavg, make_data, make_model


def assert_same(model, other, tolerance=1e-6):
    vectors = (parameters_to_vector(each.parameters()) for each in (model, other))
    torch.testing.assert_close(*vectors, rtol=0, atol=tolerance)


def count_rounds(history):
    return sum(entry["updates"] for entry in history["epochs"])


@pytest.mark.parametrize("local_steps", [1, 3, 7, 40])  # the shards have 2, 3 and 8 batches
def test_local_is_fedavg(local_steps):
    model, history = fit_fedavg(VirtualWorld(4), sync_every=local_steps, epochs=4)
    expected, rounds = fedavg(local_steps, epochs=4)
    assert_same(model, expected)
    assert count_rounds(history) == rounds
    assert [entry["epoch"] for entry in history["epochs"]] == [1, 2, 3, 4]
    assert history["arguments"]["cycle_data"] is True
    assert not history.get("warnings")


def fit_long_rounds(validates=True, **options):
    """Three workers on 48 samples. A round has five epochs."""
    data = tuple(part[:48] for part in make_data())
    options = {"sync_every": 20, "batch": BATCH, "shuffle": False, "scale": "off", "verbose": False, **options}
    model = make_model()
    return model, nnlo.fit(model, data, data if validates else None, comm=VirtualWorld(4), **options)


LOCAL = {"mode": "local", "cycle_data": True, "worker_optimizer": "sgd", "worker_optimizer_params": {"lr": 0.01}}


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "options",
    [LOCAL, LOCAL | {"model_accuracy": True}, {"mode": "allreduce", "cycle_data": True}, {"mode": "dsgd"}],
    ids=["local", "model_accuracy", "allreduce", "dsgd"],
)
def test_each_epoch_has_the_scores_of_the_long_round_that_ends_it(options):
    _, history = fit_long_rounds(epochs=15, **options)
    assert [entry["epoch"] for entry in history["epochs"]] == list(range(1, 16))
    assert count_rounds(history) == len(history["validations"]) == 3
    x, y = (part[:48] for part in make_data())
    for rounds in (1, 2, 3):
        model, shorter = fit_long_rounds(rounds=rounds, **options)
        round_loss = [entry["loss"] for entry in shorter["epochs"] if entry["updates"]][-1]
        for entry in history["epochs"][5 * rounds - 5 : 5 * rounds]:
            assert entry["samples"] == 240 * rounds
            assert entry["val_loss"] == pytest.approx(cross_entropy(model(x), y).item(), rel=1e-5)
            assert entry["loss"] == pytest.approx(round_loss)


@pytest.mark.parametrize("metric", ["val_loss", "loss"])
def test_the_repeated_scores_of_a_long_round_use_up_no_patience(metric):
    plateau = partial(torch.optim.lr_scheduler.ReduceLROnPlateau, patience=1)
    options = {"mode": "allreduce", "cycle_data": True, "optimizer": "sgd", "lr": RATE, "epochs": 15}
    _, history = fit_long_rounds(
        early_stopping=f"{metric},~<,2", scheduler=plateau, validates=metric == "val_loss", **options
    )
    assert history["outcome"] == "done"
    assert [entry["lr"] for entry in history["epochs"]] == [RATE] * 15


def test_a_resume_after_a_long_round_has_the_same_history(tmp_path):
    _, whole = fit_long_rounds(epochs=15, checkpoint=tmp_path, checkpoint_interval=1, keep=9, **LOCAL)
    first = min(path for path in tmp_path.iterdir() if path.name.isdigit())
    _, resumed = fit_long_rounds(epochs=15, restore=first, **LOCAL)
    assert resumed["restored"][0]["samples"] == 240
    for key in ("epoch", "samples", "updates", "loss", "val_loss"):
        assert [entry[key] for entry in resumed["epochs"]] == [entry[key] for entry in whole["epochs"]]


def test_rounds_end_the_run():
    model, history = fit_fedavg(VirtualWorld(4), sync_every=7, rounds=5)
    assert_same(model, fedavg(7, rounds=5)[0])
    assert count_rounds(history) == 5


def test_allreduce_takes_the_mean_gradient_of_all_batches_of_a_round():
    model = make_model()
    expected = copy.deepcopy(model)
    x, y = make_data()
    options = {"optimizer": "sgd", "lr": RATE, "batch": BATCH, "shuffle": False, "data_split": "label", "rounds": 6}
    nnlo.fit(model, (x, y), mode="allreduce", cycle_data=True, sync_every=3, comm=VirtualWorld(4), **options)
    optimizer = torch.optim.SGD(expected.parameters(), RATE)
    shards = [itertools.cycle(torch.where(y == label)[0].split(BATCH)) for label in range(len(SHARDS))]
    for _ in range(6):
        rows = torch.cat([next(shard) for shard in shards for _ in range(3)])
        optimizer.zero_grad()
        cross_entropy(expected(x[rows]), y[rows]).backward()
        optimizer.step()
    assert_same(model, expected)


@pytest.mark.parametrize("local_steps", [3, 7])
def test_a_resumed_run_is_still_fedavg(local_steps, tmp_path):
    fit_fedavg(VirtualWorld(4), sync_every=local_steps, epochs=2, checkpoint=tmp_path)
    model, _ = fit_fedavg(VirtualWorld(4), sync_every=local_steps, epochs=5, restore=tmp_path)
    assert_same(model, fedavg(local_steps, epochs=5)[0])


class Stream(IterableDataset):
    def __iter__(self):
        return zip(*make_data(), strict=True)


def step_by_hand(model, batch, optimizers):
    optimizer = optimizers[0] if isinstance(optimizers, list | tuple) else optimizers
    optimizer.zero_grad()
    loss = cross_entropy(model(batch[0]), batch[1])
    loss.backward()
    optimizer.step()
    return loss


def fit_on(source, ranks=4, mode="local", **options):
    dataset = TensorDataset(*make_data())
    data = {
        "arrays": make_data(),
        "stream": DataLoader(Stream(), BATCH),
        "sampler": DataLoader(dataset, BATCH, sampler=WeightedRandomSampler([1.0] * len(dataset), len(dataset))),
    }[source]
    model = make_model()
    options = {"cycle_data": True, "batch": BATCH, "seed": 1, "verbose": False, **options}
    return model, nnlo.fit(model, data, mode=mode, comm=VirtualWorld(ranks), **options)


@pytest.mark.parametrize("source", ["arrays", "stream", "sampler"])
def test_shuffled_data_and_streams_resume_exactly(source, tmp_path):
    options = {"sync_every": 7, "worker_optimizer": "momentum", "scale": "off"}
    whole, history = fit_on(source, epochs=6, checkpoint=tmp_path, checkpoint_interval=1, keep=9, **options)
    first = min(path for path in tmp_path.iterdir() if path.name.isdigit())
    resumed, later = fit_on(source, epochs=6, restore=first, **options)
    assert later["restored"][0]["samples"] < 100
    assert_same(resumed, whole, 0)
    assert count_rounds(history) == 4  # of about 3 * 7 * 4 samples, for 6 * 50


def test_a_step_with_its_own_optimizer_goes_on_after_the_end_of_a_stream():
    options = {"mode": "allreduce", "optimizer": lambda model: torch.optim.SGD(model.parameters(), RATE), "rounds": 12}
    assert_same(fit_on("stream", step=step_by_hand, **options)[0], fit_on("stream", **options)[0])


@pytest.mark.parametrize("ranks", [2, 3])
def test_a_resume_with_fewer_workers_goes_on_with_full_rounds(ranks, tmp_path):
    _, before = fit_on("arrays", sync_every=2, batch=1, epochs=1, checkpoint=tmp_path)
    _, history = fit_on("arrays", ranks, sync_every=2, batch=1, epochs=2, restore=tmp_path)
    assert before["epochs"][-1]["samples"] == 54  # 9 rounds
    assert count_rounds(history) == 9 + (100 - 54 + 2 * (ranks - 1) - 1) // (2 * (ranks - 1))


@pytest.mark.parametrize("lost", [1, 3])
def test_the_others_complete_all_epochs_without_a_lost_worker(lost):
    _, history = fit_fedavg(VirtualWorld(4, faults=[Fault(lost, 4, FaultKind.DIE)]), sync_every=3, epochs=4)
    assert len(history["lost"]) == 1
    assert history["epochs"][-1]["samples"] >= 4 * sum(SHARDS)
    assert len(history["epochs"][-1]["ranks"]) == 2


def test_teams_take_the_same_steps():
    model, _ = fit_fedavg(VirtualWorld(7), n_processes=2, sync_every=7, epochs=3)
    assert_same(model, fedavg(7, epochs=3)[0])


@pytest.mark.parametrize("saved", [False, True])
def test_a_resume_compares_the_option(saved, tmp_path):
    _, history = fit_on("arrays", cycle_data=saved, epochs=1, checkpoint=tmp_path)
    assert ("cycle_data" in history["arguments"]) == saved
    with pytest.raises(OptionsError, match=f"the saved run had .*cycle.data.*{saved}"):
        fit_on("arrays", cycle_data=not saved, epochs=2, restore=tmp_path)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"mode": "downpour"}, "has a parameter server"),
        ({"mode": "easgd"}, "has a parameter server"),
        ({"mode": "dsgd"}, "always cycle"),
        ({"mode": "allreduce", "split_batches": True}, "does not go with"),
        ({"mode": "allreduce", "batch": "all"}, "does not go with"),
        ({"mode": "allreduce", "optimizer": "lbfgs"}, "needs a closure"),
    ],
)
def test_it_is_refused_where_it_cannot_work(options, message):
    with pytest.raises(OptionsError, match=message) as refusal:
        nnlo.fit(nn.Linear(4, 3), make_data(), cycle_data=True, comm=VirtualWorld(3), **options)
    assert "cycle" in str(refusal.value)
