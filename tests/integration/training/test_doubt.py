"""Where `fit` cannot tell whether the parts of a batch give its gradient, it computes the batch whole."""

import time

import h5py
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pack_sequence
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset, default_collate

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.manager.setup.division import late
from nnlo.model.global_batch.terms.reading import read_form
from nnlo.model.inspect.state import SavedState
from tests.support.loss_terms import (
    COUNTED,
    IN_DOUBT,
    OF_ONE_ROW,
    Heads,
    as_step,
    as_vector,
    look,
    make_loader,
    make_sparse_loader,
    mean_with_signed_weights,
    train_plainly,
)


def fit(step, loader, model=None, ranks=4, **options):
    model = model or Heads()
    options = {"optimizer": "sgd", "lr": 0.05, "epochs": 1, "verbose": False, **options}
    history = nnlo.fit(model, loader, step=step, comm=VirtualWorld(ranks), **options)
    return as_vector(model), " ".join(history.get("warnings", []))


def assert_as_plain(step, loader, epochs=1, **options):
    weights, warnings = fit(step, loader, epochs=epochs, **options)
    torch.testing.assert_close(weights, train_plainly(step, epochs, loader=loader)[0], rtol=0, atol=1e-10)
    return warnings


@pytest.mark.sampled(6)
@pytest.mark.parametrize("make", [make_loader, make_sparse_loader])
@pytest.mark.parametrize("name", IN_DOUBT)
@pytest.mark.parametrize("options", [{}, {"gather_loss": False}], ids=["with a trial", "without"])
def test_a_step_in_doubt_is_computed_whole(name, make, options):
    assert_as_plain(as_step(IN_DOUBT[name]), make(), **options)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", OF_ONE_ROW)
def test_a_masked_mean_with_one_row_stays_divided(name):
    sizes = set()

    def step(model, batch):
        if nnlo.get_worker_info():
            sizes.add(len(batch[0]))
        return OF_ONE_ROW[name](look(model, batch))

    assert not assert_as_plain(step, make_sparse_loader(), gather_loss=False)
    assert max(sizes) < 8


def test_weights_may_have_a_negative_sum_in_a_part():
    assert not assert_as_plain(as_step(mean_with_signed_weights), make_loader())


def test_a_step_whose_divisor_is_nan_is_skipped():
    def criterion(v):
        weights = v.weights * (1 if v.known.all() else torch.nan)
        return (v.errors.sum(1) * weights).sum() / weights.sum()

    first_batch = DataLoader(TensorDataset(*make_loader().dataset[:16]), 16)
    expected, _ = train_plainly(as_step(criterion), loader=first_batch)
    torch.testing.assert_close(fit(as_step(criterion), make_loader())[0], expected)


def test_weights_that_cancel_in_a_part_still_count():
    def criterion(v):
        weights = torch.where(v.known, 1.0, v.classes.new_tensor([2, -2, 1, -1, 0]).double().repeat(4)[: len(v.x)])
        return (v.errors.sum(1) * weights).sum() / weights.sum()

    x = make_loader().dataset.tensors[0]
    loader = DataLoader(TensorDataset(x[:15], torch.arange(15) < 10), 15)
    assert_as_plain(as_step(criterion), loader, gather_loss=False)


@pytest.mark.parametrize("divisor", [1, 0.5, torch.tensor(0.5)])
def test_a_sum_over_a_constant_is_added(divisor):
    assert not assert_as_plain(as_step(lambda v: v.errors.sum() * 0.01 / divisor), make_loader())


@pytest.mark.parametrize("name", ["a clamp", "a number"])
def test_micro_batches_of_such_a_loss_get_a_warning(name):
    assert "mean" in fit(as_step(IN_DOUBT[name]), make_sparse_loader(), ranks=2, micro_batch=4)[1]


def balance_classes(model, batch):
    x, y = batch[0], batch[1].double()
    positives = y.sum().clamp(min=1)
    return F.binary_cross_entropy_with_logits(model(x)[:, 0], y, pos_weight=(len(y) - positives) / positives)


def draw_rare_labels(seed, is_sorted=False):
    generator = torch.Generator().manual_seed(seed)
    y = (torch.arange(600) if is_sorted else torch.randperm(600, generator=generator)) >= 594
    return torch.randn(600, 5, dtype=torch.float64, generator=generator), y.long()


LOADERS = {
    "batches": lambda data: DataLoader(data, 12),
    "collated": lambda data: DataLoader(data, 12, collate_fn=lambda samples: default_collate(samples)),
    "sampled": lambda data: DataLoader(data, batch_sampler=torch.arange(600).view(-1, 12).tolist()),
}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("kind", LOADERS)
def test_the_first_trial_finds_positives_that_make_one_percent(kind, seed):
    loader = LOADERS[kind](TensorDataset(*draw_rare_labels(seed, is_sorted=not seed)))
    assert "whole" in assert_as_plain(balance_classes, loader, ranks=3)


@pytest.mark.parametrize("is_sorted", [False, True])
def test_it_finds_them_in_a_file(is_sorted, tmp_path):
    with h5py.File(tmp_path / "data.h5", "w") as file:
        file["features"], file["labels"] = (array.numpy() for array in draw_rare_labels(0, is_sorted))
    assert "whole" in fit(balance_classes, str(tmp_path / "data.h5"), ranks=3, batch=12)[1]


def test_rare_labels_leave_a_plain_mean_divided():
    def step(model, batch):
        return F.cross_entropy(model(batch[0]), batch[1])

    assert not assert_as_plain(step, DataLoader(TensorDataset(*draw_rare_labels(1)), 12))


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.rnn = nn.GRU(3, 2, dtype=torch.float64)

    def forward(self, x):
        return self.rnn(x)[1][0]


def test_a_random_collation_that_cannot_be_cut_is_computed_whole():
    def collate(samples):
        crops = [steps[: np.random.randint(1, 6)] for steps, _ in samples]
        return pack_sequence(crops, enforce_sorted=False), torch.tensor([label for _, label in samples])

    data = [(torch.randn(5, 3, dtype=torch.float64), number % 2) for number in range(24)]
    loader = DataLoader(data, 12, collate_fn=collate)
    weights, warnings = fit(None, loader, Recurrent(), seed=1)
    torch.testing.assert_close(weights, fit(None, loader, Recurrent(), ranks=2, seed=1)[0], rtol=0, atol=1e-10)
    assert "collate_fn draws random numbers" in warnings


@pytest.fixture
def trials(monkeypatch):
    """The epochs of the later trials."""
    epochs = []
    find_fault = late._LateTrial.find_fault

    def note(self, part, epoch, form):
        epochs.append(epoch)
        return find_fault(self, part, epoch, form)

    monkeypatch.setattr(late._LateTrial, "find_fault", note)
    return epochs


def test_the_trial_is_repeated_in_ten_epochs_and_then_every_200_steps(trials):
    fit(as_step(COUNTED["class weights"]), make_loader(size=4), ranks=3, epochs=30)  # 12 steps in each
    assert sorted(set(trials)) == [*range(1, 10), 26]


def fail_in_trials(monkeypatch, error, most_samples):
    """Have the later trials fail on more than so many samples."""
    try_parts = late.try_parts

    def forward(self, x):
        if len(x) > most_samples:
            raise error
        return self.body(x)

    def try_with_error(*arguments):
        with monkeypatch.context() as patch:
            patch.setattr(Heads, "forward", forward)
            return try_parts(*arguments)

    monkeypatch.setattr(late, "try_parts", try_with_error)


def centre_later(model, batch):
    info = nnlo.get_worker_info()
    x = batch[0] - batch[0].mean(0) if info and info.epoch else batch[0]
    return look(model, (x, batch[1])).errors.mean()


@pytest.mark.parametrize(
    ("error", "most_samples", "words"),
    [
        (ValueError("odd"), 0, "cannot compare a batch with its parts (ValueError: odd"),
        (torch.OutOfMemoryError("full"), 4, "relates the samples"),
        (MemoryError(), 4, "relates the samples"),
    ],
)
def test_a_later_trial_with_an_error_vouches_for_nothing(error, most_samples, words, monkeypatch):
    expected, _ = fit(centre_later, make_loader(), ranks=2, epochs=2)
    fail_in_trials(monkeypatch, error, most_samples)
    weights, warnings = fit(centre_later, make_loader(), ranks=3, epochs=2)
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-10)
    assert words in warnings


def test_the_log_says_if_a_later_trial_has_no_memory_at_all(monkeypatch):
    fail_in_trials(monkeypatch, torch.OutOfMemoryError("full"), 0)
    warnings = assert_as_plain(as_step(COUNTED["mask"]), make_loader(), epochs=2)
    assert "lacks the memory" in warnings and "whole" not in warnings


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16])
def test_a_trial_shifts_large_weights_without_a_copy_and_back(dtype):
    layer = nn.Linear(1024, 1024, dtype=dtype)
    layer.weight.data[0] = 0
    before = layer.weight.detach().clone()
    with SavedState(layer, is_sparing=True) as state:
        state.save()
        with state.shifting(0.02) as shifted, state.undoing():
            shares = (layer.weight / before - 1)[1:].abs().nan_to_num()
            assert layer.weight in shifted and not layer.weight[0].any()
            assert 0.005 < shares.mean() < 0.02 and shares.max() < 0.04
            assert state.tensors["weight"].values.data_ptr() == layer.weight.data_ptr()
            layer.weight.data.clamp_(min=0)
    assert torch.equal(layer.weight, before)


@pytest.mark.parametrize("name", ["ignored labels", "class weights", "mask"])
def test_fit_never_runs_a_checkpoint_to_read_its_loss(name, tmp_path):
    def compute(model, *batch):
        if (info := nnlo.get_worker_info()) and info.step == 2:
            with open(tmp_path / "log", "a") as file:
                print(len(batch[0]), file=file)
        return COUNTED[name](look(model, batch))

    warnings = assert_as_plain(
        lambda model, batch: checkpoint(compute, model, *batch, use_reentrant=False), make_loader()
    )
    assert ("checkpoint holds a divisor" in warnings) == (name == "mask")
    assert sum(map(int, (tmp_path / "log").read_text().split())) == 2 * 13


def test_reading_an_unrolled_simulation_visits_each_node_a_few_times():
    spring = nn.Parameter(torch.tensor(1.0))
    x, speed, loss = torch.randn(8), torch.randn(8), 0
    for _ in range(1000):
        speed = speed - 0.05 * (spring * x + 0.1 * speed)
        x = x + 0.05 * speed
        loss = loss + (x * x).mean() + (x + speed).mean()
    began = time.process_time()
    assert len(read_form(loss, 8).terms) == 2000
    assert time.process_time() - began < 30  # it would not end within years if each path were followed
