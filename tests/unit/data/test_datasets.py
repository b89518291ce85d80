"""Datasets, DataLoaders, arrays and generators that shuffle, against plain torch and sample by sample."""

from __future__ import annotations

import random
import subprocess
import sys
from collections import Counter, namedtuple
from multiprocessing import resource_tracker

import numpy as np
import psutil
import pytest
import torch
from torch import nn
from torch.utils import data as torch_data
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset

import nnlo
from nnlo.comm.costs import Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.data import as_data
from nnlo.data.datasets.loader import DatasetLoader, DatasetOrder
from nnlo.data.fold import Fold
from nnlo.data.index import SampleIndex
from nnlo.data.loader import GeneratorLoader
from nnlo.errors import DataError, OptionsError, Preempted

SAMPLES = 43
X = torch.arange(float(SAMPLES))[:, None]
Y = torch.arange(SAMPLES) % 3
ALL = list(range(SAMPLES))


class Numbered(Dataset):
    """Each sample is its number, plus noise below 0.3 from the three global generators."""

    def __init__(self, noise=0.0):
        self.noise = noise

    def __len__(self):
        return SAMPLES

    def __getitem__(self, row):
        return X[row] + self.noise * (torch.rand(1) + np.random.rand() + random.random()), Y[row]


class Shuffled(IterableDataset):
    def __init__(self, permute):
        self.permute = permute

    def __iter__(self):
        return ((X[row], Y[row]) for row in self.permute(SAMPLES))


class Given(nnlo.Data):
    def __init__(self, batches):
        super().__init__(4)
        self.batches = batches

    def generate_data(self):
        yield from self.batches


class Builder(nnlo.ModelBuilder):
    """Builds a linear model that notes what it is given in training and in validation, once the job has begun."""

    def __init__(self):
        super().__init__()
        self.trained = []
        self.validated = []

    def build_model(self):
        torch.manual_seed(1)
        model = nn.Linear(1, 3)
        model.register_forward_pre_hook(lambda module, inputs: self.note(module, inputs[0]))
        return model

    def note(self, module, x):
        (self.trained if module.training else self.validated).extend(x[:, 0].tolist())
        return x / SAMPLES


class ForgetTrials(nnlo.Callback):
    def __init__(self, builder):
        super().__init__()
        self.builder = builder

    def on_train_begin(self, logs=None):
        self.builder.trained.clear()
        self.builder.validated.clear()


def train(data, workers, epochs=1, algo=None, faults=(), **options):
    builder = Builder()
    manager = nnlo.MPIManager(
        VirtualWorld(workers + 1, faults=faults),
        data,
        nnlo.Algo("sgd", lr=0.1, **({"synchronous": True} if algo is None else algo)),
        builder,
        epochs,
        None,
        None,
        output=None,
        callbacks=[ForgetTrials(builder)],
        **options,
    )
    manager.train()
    return manager, builder


def numbers(values):
    return sorted(map(int, values))


def read_epoch(source, epoch=0, **options):
    data = as_data(source, 4)
    order = DatasetOrder(data, SampleIndex.of(["dataset"], [len(data.dataset)]), seed=5)
    try:
        return list(DatasetLoader(data, order, torch.float32, **options).iter_batches(epoch))
    finally:
        data.close_files()


@pytest.mark.sampled(5)
@pytest.mark.parametrize("algo", [None, {}, {"mode": "allreduce"}])
@pytest.mark.parametrize(
    "source",
    [
        Numbered(),
        (X.numpy().astype(float), Y.numpy()),
        DataLoader(TensorDataset(X, Y), 4, shuffle=True),
        Given(DataLoader(TensorDataset(X, Y), 4, shuffle=True)),
        Shuffled(np.random.permutation),
        Shuffled(lambda count: random.sample(range(count), count)),
    ],
)
def test_every_sample_once_an_epoch(source, algo):
    _, builder = train(as_data(source, 4), 3, 2, algo)
    assert numbers(builder.trained) == sorted(2 * ALL)


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize(("workers", "algo"), [(1, None), (2, None), (2, {"mode": "allreduce"})])
def test_the_weights_of_a_plain_loop(workers, algo, drop_last):
    manager, _ = train(DataLoader(Numbered(), 7, drop_last=drop_last), workers, 2, algo)
    model = Builder().build_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(2):
        for x, y in DataLoader(Numbered(), 7 * workers, drop_last=drop_last):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
    torch.testing.assert_close(manager.model.state_dict(), model.state_dict(), atol=1e-6, rtol=0)


def test_workers_that_see_different_orders_are_refused():
    dataset = Shuffled(np.random.default_rng(0).permutation)
    with pytest.raises(DataError, match="other batches on each worker"):
        train(dataset, 2)
    dataset.shards_itself = True
    assert numbers(train(dataset, 2)[1].trained) == sorted(2 * ALL)


def test_a_simulation_may_differ_between_workers_but_not_a_shuffle_with_noise():
    rng = np.random.default_rng(0)

    class Simulated(nnlo.Data):
        def generate_data(self):
            for _ in range(10):
                yield rng.normal(size=(4, 1)), rng.integers(3, size=4)

    class Noisy(nnlo.Data):
        def generate_data(self):
            for rows in np.array_split(rng.permutation(SAMPLES), 10):
                yield X[rows] + rng.normal(), Y[rows]

    assert len(train(Simulated(4), 2)[1].trained) == 40
    with pytest.raises(DataError, match="would lose samples"):
        train(Noisy(4), 2)


def test_checking_a_dataset():
    def check(x):
        data = TensorDataset(x, Y)
        return nnlo.MPIManager(
            VirtualWorld(3), data, nnlo.Algo("sgd"), Builder(), 1, None, None, output=None
        ).check_data()

    assert check(X)[0] == f"--train-data: {SAMPLES} samples"
    with pytest.raises(DataError, match="1 of 1"):
        check(1 / (X - 30))


def test_augmentation_is_fresh_and_the_same_for_any_number_of_workers():
    data = as_data(Numbered(0.1), 4)
    seen = sorted(train(data, 1, 2)[1].trained)
    assert len(set(seen)) == 2 * SAMPLES
    assert sorted(train(data, 3, 2)[1].trained) == seen
    assert sorted(train(data, 1, 2, seed=9)[1].trained) != seen


def test_reading_leaves_the_global_generators_alone():
    before = torch.get_rng_state(), np.random.get_state()[1:3], random.getstate()
    read_epoch(Numbered(0.1))
    loader = GeneratorLoader(as_data(Shuffled(torch.randperm), 4), torch.float32, epoch_seed=int)
    first, second = ([batch.x.tolist() for batch in loader.iter_batches(epoch)] for epoch in range(2))
    assert first != second
    assert torch.equal(before[0], torch.get_rng_state())
    np.testing.assert_equal(before[1], np.random.get_state()[1:3])
    assert before[2] == random.getstate()


def test_a_resume_with_other_workers_sees_the_rest(tmp_path):
    class Stop(nnlo.Callback):
        changes_training = False

        def on_train_batch_end(self, batch, logs):
            if logs["samples"] >= 16:
                manager.signals.caught = "SIGUSR1"

    data = as_data(Numbered(0.1), 4)
    first = Builder()
    algo = nnlo.Algo("sgd", synchronous=True)
    options = {"checkpoint": tmp_path, "callbacks": [ForgetTrials(first), Stop()], "output": None}
    manager = nnlo.MPIManager(VirtualWorld(3), data, algo, first, 1, None, None, **options)
    with pytest.raises(Preempted):
        manager.train()
    rest = train(data, 3, restore=tmp_path)[1].trained
    assert 0 < len(rest) < SAMPLES
    whole = train(data, 2)[1].trained
    assert sorted([*whole[: SAMPLES - len(rest)], *rest]) == sorted(whole)


def test_the_batches_of_a_lost_worker_are_trained_on():
    _, builder = train(as_data(Numbered(), 2), 3, 3, {"mode": "downpour"}, faults=[Fault(2, 3, FaultKind.DIE)])
    assert len(builder.trained) == 3 * SAMPLES + 2  # the batch whose update was lost is computed again
    assert min(Counter(numbers(builder.trained))[row] for row in ALL) == 3


def test_folds_are_disjoint_and_hold_all_samples():
    held_out = []
    for number in range(3):
        _, builder = train(as_data(TensorDataset(X, Y), 4), 2, train_split=Fold(number, 3))
        assert numbers(builder.trained + builder.validated) == ALL
        held_out += builder.validated
    assert numbers(held_out) == ALL


def test_classes_and_parts_by_label():
    _, builder = train(as_data(Numbered(), 4), 2, classes="0,2", data_split="label")
    assert numbers(builder.trained) == [row for row in ALL if row % 3 != 1]


def test_validation_data():
    _, builder = train(Numbered(), 1, val_data=DataLoader(Subset(TensorDataset(X, Y), [7, -1, 2]), 2))
    assert builder.validated == [7, SAMPLES - 1, 2]


def test_batches_are_those_of_the_loader():
    class Bulk(Numbered):
        def __getitems__(self, rows):
            return [{"x": X[row].double(), "name": str(row)} for row in rows]

    for dataset in (Bulk(), TensorDataset(X.double(), Y.short(), X.half())):
        loader = DataLoader(dataset, 4)
        for batch, expected in zip(read_epoch(loader), loader, strict=True):
            assert batch.y is None
            if isinstance(expected, dict):
                assert batch.x.pop("name") == expected.pop("name")
            torch.testing.assert_close(batch.x, expected)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_floats_of_numpy_get_the_models_type_and_tensors_keep_theirs(dtype):
    rows = [({"a": np.full(2, row / 3), "b": torch.ones(1).half()}, np.float64(row % 3)) for row in range(8)]

    class Stream(IterableDataset):
        def __iter__(self):
            return iter(rows)

    class Model(nn.Linear):
        def forward(self, a, b):
            assert (a.dtype, b.dtype) == (dtype, torch.half)
            return super().forward(a)

    model = Model(2, 1, dtype=dtype)

    class Batches(IterableDataset):
        def __iter__(self):
            yield {"a": np.ones((3, 2)), "b": torch.ones(3, 1).half()}, np.zeros(3)

    for source in (rows, Stream(), DataLoader(Batches(), None)):
        nnlo.fit(model, source, source, loss=lambda out, y: (out[:, 0] @ y).square(), epochs=1, verbose=False)
        assert nnlo.predict(model, source).dtype is dtype


def test_a_generator_may_yield_any_structure():
    reused = np.zeros(3)
    loader = GeneratorLoader(Given([{"x": reused}, (np.zeros((5, 2)), np.zeros(2, int))]), torch.float32)
    first, second = loader.iter_batches(0)
    reused += 1
    torch.testing.assert_close(first.x, {"x": torch.zeros(3)})
    assert (first.y, first.samples, second.y, second.samples) == (None, 3, None, 2)
    named = GeneratorLoader(Given([namedtuple("Pair", "x y")(X, Y)]), torch.float32).read(0, 0)
    torch.testing.assert_close((named.x, named.y), (X, Y))
    with pytest.raises(DataError, match="gives int instead of a pair"):
        GeneratorLoader(Given([1]), torch.float32).read(0, 0)


@pytest.mark.parametrize(
    ("source", "said"),
    [
        ((X, Y[1:]), r"lengths \[42, 43\]"),
        (iter([]), "not list_iterator"),
    ],
)
def test_what_cannot_be_followed_is_refused(source, said):
    with pytest.raises(OptionsError, match=said):
        as_data(source)


@pytest.mark.parametrize("method", ["fork", pytest.param("spawn", marks=pytest.mark.slow)])
def test_loader_processes_give_the_same_batches_and_end(method):
    class Local(Dataset):
        def __len__(self):
            return 10

        def __getitem__(self, row):
            return torch.rand(1) + row + np.random.rand(), getattr(self, "tag", -1)

    def set_tag(number):
        assert method == "fork" or not sys.modules.keys() & {"mpi4py", "pytest"}
        torch_data.get_worker_info().dataset.tag = number

    # The first spawn of a process starts this child, which stays to its end.
    resource_tracker.ensure_running()
    before = psutil.Process().children()
    loader = DataLoader(Local(), 4, shuffle=True, num_workers=2, worker_init_fn=set_tag, multiprocessing_context=method)
    batches = read_epoch(loader)
    assert psutil.Process().children() == before
    assert [int(batch.y[0]) for batch in batches] == [0, 1, 0]
    own = read_epoch(DataLoader(Local(), 4, shuffle=True))
    assert [batch.x.tolist() for batch in batches] == [batch.x.tolist() for batch in own]


def test_loader_processes_take_turns_with_an_iterable_and_end_with_a_killed_rank():
    program = """
import os, psutil, torch
from nnlo.data import as_data
class Sharded(torch.utils.data.IterableDataset):
    def __iter__(self):
        info = torch.utils.data.get_worker_info()
        return iter(range(info.id, 7, info.num_workers))
data = as_data(torch.utils.data.DataLoader(Sharded(), 2, num_workers=2, persistent_workers=True))
print([batch.tolist() for batch in data.generate_data()])
print(len(psutil.Process().children(recursive=True)), flush=True)
os.kill(os.getpid(), 9)
"""
    # The output ends only once the loader processes, which share it, have ended too.
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == ["[[0, 2], [1, 3], [4, 6], [5]]", "3"], done.stderr  # with their template
