"""Samplers, `set_epoch` and `get_worker_info`, against a plain loop over the same DataLoader."""

from __future__ import annotations

from collections import Counter

import pytest
import torch
from torch.utils import data as torch_data
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

import nnlo
from nnlo.comm.costs import Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, OptionsError
from tests.support.samplers import LOADERS, ROWS, SAMPLES, Uneven, X, Y, entropy, make_model

EPOCHS = 3


def fit(data, workers, val_data=None, faults=(), **options):
    """The model, its history, and (worker info, rows) of each batch that it was trained on."""
    seen = []

    class Forget(nnlo.Callback):
        def on_train_begin(self, logs):
            assert nnlo.get_worker_info() is None
            seen.clear()

    def step(model, batch):
        if model.training:
            seen.append((nnlo.get_worker_info(), batch[0][:, 0].int().tolist()))
        return entropy(model, batch)

    model = make_model()
    options = {"optimizer": "sgd", "lr": 0.5, "epochs": EPOCHS, "step": step, "callbacks": [Forget()], **options}
    history = nnlo.fit(model, data, val_data, comm=VirtualWorld(workers + 1, faults=faults), verbose=False, **options)
    return model, history, seen


def list_epochs(loader):
    epochs = []
    for epoch in range(EPOCHS):
        if hasattr(loader.batch_sampler, "set_epoch"):
            loader.batch_sampler.set_epoch(epoch)
        epochs.append(list(loader))
    return epochs


def count_rows(epochs):
    return Counter((epoch, int(row)) for epoch, batches in enumerate(epochs) for x, _ in batches for row in x)


def count_seen(seen):
    return Counter((info.epoch, row) for info, rows in seen for row in rows)


@pytest.mark.parametrize("mode", [{"mode": "allreduce"}, {"synchronous": True}])
@pytest.mark.parametrize("name", LOADERS)
def test_the_weights_of_a_plain_loop_on_joined_batches(name, mode):
    model, history, seen = fit(LOADERS[name](), 2, schedule=lambda epoch: 0.5 ** int(epoch), **mode)
    plain = make_model()
    epochs = list_epochs(LOADERS[name]())
    places = []
    step = 0
    for epoch, batches in enumerate(epochs):
        optimizer = torch.optim.SGD(plain.parameters(), lr=0.5 * 0.5**epoch)
        for first in range(0, len(batches), 2):
            joined = batches[first : first + 2]
            places += [((worker, 2, epoch, step), x[:, 0].int().tolist()) for worker, (x, _) in enumerate(joined)]
            optimizer.zero_grad()
            entropy(plain, [torch.cat(side) for side in zip(*joined, strict=True)]).backward()
            optimizer.step()
            step += 1
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert sorted((info[1:], rows) for info, rows in seen) == sorted((info[1:], rows) for info, rows in places)
    assert {info.id for info, _ in seen} == {0, 1}
    ends = torch.tensor([sum(len(x) for x, _ in batches) for batches in epochs]).cumsum(0).tolist()
    assert [entry["samples"] for entry in history["epochs"]] == ends
    assert nnlo.get_worker_info() is None


@pytest.mark.parametrize("mode", ["downpour", "allreduce"])
def test_the_batches_of_a_lost_worker_are_trained_on(mode):
    _, _, seen = fit(LOADERS["uneven"](), 3, faults=[Fault(2, 2, FaultKind.DIE)], mode=mode)
    expected = count_rows(list_epochs(LOADERS["uneven"]()))
    assert count_seen(seen).keys() == expected.keys()
    assert count_seen(seen).total() - expected.total() <= 15  # one round is computed again


def test_nodes_of_a_graph_take_the_batches_in_turn():
    _, _, seen = fit(LOADERS["uneven"](), 2, mode="dsgd", optimizer=None, lr=None)
    batches = [x[:, 0].int().tolist() for x, _ in list_epochs(LOADERS["uneven"]())[1]]
    for node in range(2):
        assert [rows for info, rows in seen if (info.id, info.epoch) == (node, 1)] == batches[node::2]


@pytest.mark.parametrize("name", ["uneven", "weighted, with a generator"])
def test_a_resumed_run_has_the_same_bits(name, tmp_path):
    whole, _, _ = fit(LOADERS[name](), 2, mode="allreduce")
    fit(LOADERS[name](), 2, mode="allreduce", epochs=2, checkpoint=tmp_path)
    resumed, _, _ = fit(LOADERS[name](), 2, mode="allreduce", restore=tmp_path)
    assert torch.equal(resumed.weight, whole.weight)


def test_draws_from_the_global_generator_follow_the_seed_and_the_epoch():
    loader = DataLoader(ROWS, 4, sampler=torch_data.WeightedRandomSampler(Y.double(), 20))
    first, again, other = (count_seen(fit(loader, workers, seed=seed)[2]) for workers, seed in [(1, 1), (3, 1), (1, 2)])
    assert first == again != other
    assert all(row % 3 for _, row in first)
    assert len({frozenset(row for own, row in first if own == epoch) for epoch in range(EPOCHS)}) == EPOCHS


def test_a_distributed_sampler_stands_for_its_whole_dataset():
    loader = DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS, 4, 3, seed=7))
    _, history, seen = fit(loader, 1, loader)
    whole = DistributedSampler(ROWS, 1, 0, seed=7)
    for epoch in range(EPOCHS):
        whole.set_epoch(epoch)
        assert [row for info, rows in seen if info.epoch == epoch for row in rows] == list(whole)
    model, history, _ = fit(loader, 2, loader)
    assert history["epochs"][-1]["val_loss"] == pytest.approx(entropy(model, (X, Y)).item())


@pytest.mark.parametrize(
    ("sampler", "options", "error", "said"),
    [
        (Uneven(), {"train_split": 0.5}, OptionsError, "`train_split` and the Uneven"),
        (Uneven(), {"batch": 4}, OptionsError, "batch=4 has no effect"),
        (iter([[0, 1], [2]]), {}, DataError, "no batch in epoch 2"),
    ],
)
def test_refusals(sampler, options, error, said):
    with pytest.raises(error, match=said):
        fit(DataLoader(ROWS, batch_sampler=sampler), 1, **options)


class Shifted(Dataset):
    """Adds 100 for each epoch that it is told of, and checks that against `get_worker_info`."""

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return SAMPLES

    def __getitem__(self, row):
        assert nnlo.get_worker_info().epoch == self.epoch
        return X[row] + 100 * self.epoch, Y[row]


def test_set_epoch_must_not_change_the_length():
    class Growing(Shifted):
        def __len__(self):
            return 10 + self.epoch

    with pytest.raises(DataError, match=r"set_epoch\(1\) has changed the length"):
        fit(Growing(), 1)


class Sharded(Shifted, IterableDataset):
    def __iter__(self):
        info = nnlo.get_worker_info()
        return (self[row] for row in range(info.id, SAMPLES, info.num_workers))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "make",
    [
        lambda: torch_data.Subset(Shifted(), range(SAMPLES)),
        Sharded,
        pytest.param(lambda: DataLoader(Shifted(), num_workers=1), marks=pytest.mark.slow),
        pytest.param(lambda: DataLoader(Sharded(), num_workers=1), marks=pytest.mark.slow),
    ],
)
def test_datasets_are_told_the_epoch_and_may_shard_by_the_worker(make):
    _, _, seen = fit(make(), 2, batch=4, mode="allreduce", lr=0.01)
    assert count_seen(seen) == Counter((epoch, 100 * epoch + row) for epoch in range(EPOCHS) for row in range(SAMPLES))
    assert [info.step for info, _ in seen if info.id == 0] == list(range(4 * EPOCHS))


def test_validation_knows_how_far_training_has_come():
    def validate(model, batch):
        info = nnlo.get_worker_info()
        return {"loss": entropy(model, batch), "era": info.epoch, "steps": info.step}

    _, history, _ = fit(ROWS, 2, ROWS, batch=4, mode="allreduce", validation_step=validate)
    assert [(entry["val_era"], entry["val_steps"]) for entry in history["epochs"]] == [(0, 4), (1, 8), (2, 12)]
