"""A user's samplers, datasets and streams on ranks that each have their own objects."""

from __future__ import annotations

import random
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING
from unittest import mock

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, RandomSampler

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.datasets.batches import PyDatasetData
from nnlo.errors import DataError
from nnlo.logs import LOG
from tests.mpi.bodies import bodies_test
from tests.support import hooks, in_order
from tests.support.plain_steps import NORM_CASES, check_sync_batch_norm
from tests.support.samplers import LOADERS, ROWS, SAMPLES, X, Y, entropy, make_model

if TYPE_CHECKING:
    from mpi4py import MPI

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(3,), seconds=60, others=())


def fit(comm, data, **options) -> torch.Tensor:
    model = make_model()
    nnlo.fit(model, data, step=entropy, optimizer="sgd", lr=0.5, epochs=3, comm=comm, verbose=False, **options)
    return model.weight


@pytest.mark.sampled(2)
@pytest.mark.parametrize("mode", [{"mode": "allreduce"}, {"synchronous": True}])
@pytest.mark.parametrize("loader", ["uneven", "weighted, with a generator"])
def body_samplers_give_the_weights_of_virtual_ranks(comm: MPI.Intracomm, mode, loader) -> None:
    make = LOADERS[loader]
    torch.testing.assert_close(fit(comm, make(), **mode), fit(VirtualWorld(comm.size), make(), **mode))


def body_a_distributed_sampler_gives_the_weights_of_one_worker(comm: MPI.Intracomm) -> None:
    sharded = DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS, comm.size, comm.rank))
    whole = DataLoader(ROWS, 4 * (comm.size - 1), sampler=DistributedSampler(ROWS, 1, 0))
    torch.testing.assert_close(fit(comm, sharded, mode="allreduce"), fit(VirtualWorld(2), whole))


class Chosen(Dataset):
    """Some of the rows, now and then with noise from a generator of its own."""

    def __init__(self, rows, seed=None):
        self.rows = rows
        self.rng = np.random.default_rng(seed)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, row):
        return X[self.rows[row]] + torch.rand(1) + (self.rng.random() < 0.3), Y[self.rows[row]]


@pytest.mark.parametrize("form", ["dataset", "tensors", "list"])
def body_data_that_differ_between_ranks_are_refused(comm: MPI.Intracomm, form) -> None:
    rows = random.Random(comm.rank == comm.size - 1).sample(range(SAMPLES), 20)
    data = {"dataset": Chosen(rows), "tensors": (X[rows], Y[rows]), "list": [ROWS[row] for row in rows]}[form]
    fix = r"random_split\(\.\.\., generator=torch.Generator\(\).manual_seed\(0\)\)"
    with pytest.raises(DataError, match=f"rank {comm.size - 1} has other samples than rank 0.*{fix}"):
        fit(comm, data)


def body_samplers_that_differ_between_ranks_are_refused(comm: MPI.Intracomm) -> None:
    sampler = RandomSampler(ROWS, replacement=True, generator=torch.Generator().manual_seed(comm.rank))
    with pytest.raises(DataError, match="RandomSampler of rank 1 draws other batches"):
        fit(comm, DataLoader(ROWS, 4, sampler=sampler), mode="downpour")


def body_by_default_a_sampler_follows_the_generator_of_rank_0(comm: MPI.Intracomm) -> None:
    def make_loader(seed):
        sampler = RandomSampler(ROWS, replacement=True, generator=torch.Generator().manual_seed(seed))
        return DataLoader(ROWS, 4, sampler=sampler)

    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    loader = make_loader(0)
    for _ in range(3):
        for batch in loader:
            optimizer.zero_grad()
            entropy(model, batch).backward()
            optimizer.step()
    torch.testing.assert_close(fit(comm, make_loader(comm.rank)), model.weight)


def body_by_default_other_orders_that_differ_between_ranks_are_refused(comm: MPI.Intracomm) -> None:
    order = random.Random(comm.rank).sample(range(SAMPLES), SAMPLES)
    with pytest.raises(DataError, match="rank 1 has other samples than rank 0"):
        fit(comm, DataLoader(ROWS, 4, sampler=order))


def body_noise_may_differ_between_ranks(comm: MPI.Intracomm) -> None:
    assert fit(comm, Chosen(range(SAMPLES), seed=comm.rank)).isfinite().all()


def fit_for_warnings(comm, model, data=(X, Y), **options) -> list[str]:
    with mock.patch.object(LOG, "warning") as warn:
        nnlo.fit(model, data, epochs=1, mode="allreduce", comm=comm, verbose=False, **options)
    return comm.allreduce([call.args[0] % call.args[1:] for call in warn.call_args_list])


def body_lazy_layers_get_the_weights_of_one_process(comm: MPI.Intracomm) -> None:
    def train(world):
        model = torch.nn.LazyLinear(3, dtype=X.dtype)
        nnlo.fit(model, (X, Y), step=entropy, batch=6, epochs=1, seed=0, split_batches=True, comm=world, verbose=False)
        return model.weight

    torch.testing.assert_close(train(comm), train(VirtualWorld(2)))


class ShuffledBatches:
    """Has the interface of Keras' PyDataset, whose import takes seconds."""

    num_batches = 4

    def __init__(self, seed, in_place=False):
        self.order = np.random.default_rng(seed).permutation(16)
        self.in_place = in_place

    def __getitem__(self, number):
        return torch.eye(16)[self.order[4 * number :][:4]], torch.zeros(4)

    def on_epoch_begin(self):
        pass

    def on_epoch_end(self):
        self.order = np.random.permutation(self.order if self.in_place else 16)


def count_visits(comm, dataset) -> tuple[list[float], list[str]]:
    model = torch.nn.Linear(16, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    options = {"loss": lambda output, _: -output.mean(), "optimizer": "sgd", "lr": 8.0}
    warnings = fit_for_warnings(comm, model, PyDatasetData(dataset, "data"), **options)
    return model.weight[0].tolist(), warnings


@pytest.mark.parametrize("is_seeded", [True, False])
def body_the_first_epoch_of_a_py_dataset_has_each_sample_once(comm: MPI.Intracomm, is_seeded) -> None:
    visits, warnings = count_visits(comm, ShuffledBatches(0 if is_seeded else comm.rank))
    assert visits == [1.0] * 16
    assert warnings == []


@pytest.mark.parametrize("mode", [None, "allreduce"])
def body_a_py_dataset_whose_orders_stay_apart_is_refused(comm: MPI.Intracomm, mode) -> None:
    data = PyDatasetData(ShuffledBatches(comm.rank, in_place=True), "data")
    with pytest.raises(DataError, match=r"would miss some samples.*np.random.seed\(0\)"):
        nnlo.fit(torch.nn.Linear(16, 1), data, loss="mse", mode=mode, comm=comm, verbose=False)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("step", "options"), NORM_CASES)
@pytest.mark.parametrize("transport", ["auto", "mpi"])
def body_sync_batch_norm_sees_the_samples_of_all_workers(comm: MPI.Intracomm, step, options, transport) -> None:
    check_sync_batch_norm(comm, comm.size - 1, step, {**options, "transport": transport})


@pytest.mark.parametrize("mode", [{"mode": "allreduce"}, {"synchronous": True}])
def body_hooks_and_settings_outside_the_model_reach_all_ranks(comm: MPI.Intracomm, mode) -> None:
    def prepare():
        class Settings:
            penalty = 0.0

        gains = {"hidden": 1.0}
        model = hooks.make_model()
        model[1].register_forward_hook(lambda module, inputs, output: gains["hidden"] * output)

        def loss(output, labels):
            return torch.nn.functional.cross_entropy(output, labels) + Settings.penalty * output.square().mean()

        def change(manager):
            Settings.penalty = 1.0
            gains["hidden"] = 3.0

        return model, hooks.with_step_hooks(model), loss, change

    plain, create, loss, change = prepare()
    for _ in range(2):
        hooks.train_plainly(plain, create(plain), loss)
        change(None)
    data = DataLoader(hooks.BATCHES.dataset, 6 // (comm.size - 1))
    model, create, loss, change = prepare()
    options = {"optimizer": create, "loss": loss, "callbacks": [hooks.AfterEpoch(change)], **mode}
    hooks.fit(model, data, val_data=data, epochs=2, comm=comm, **options)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


@pytest.mark.parametrize("options", [{"batch": 5, "synchronous": True}, {"batch": 10, "split_batches": True}])
def body_files_in_their_order_give_the_weights_of_plain_torch(comm: MPI.Intracomm, options) -> None:
    with tempfile.TemporaryDirectory() as folder:
        files = in_order.write_files(Path(folder))
        in_order.assert_plain_steps(in_order.fit(files, comm=comm, **options), 10)
