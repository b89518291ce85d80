"""The model that is validated and returned has what training has left in its plain attributes."""

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.model.weight_files import load_weights
from nnlo.tensors.module_state import read_extra
from tests.support.side_state import (
    LAYERS,
    VAL_X,
    VAL_Y,
    WRONG_Y,
    Mean,
    Scratch,
    Sums,
    WarmUp,
    assert_plain,
    build,
    fit,
    is_whole,
    loader,
    score,
    train_plainly,
)


def world(ranks):
    return VirtualWorld(ranks) if ranks > 1 else None


class Recurrent(nn.Module):
    """Carries a row for each sample from one training batch to the next."""

    hidden = 0

    def forward(self, x):
        if self.training:
            x = x + 0.5 * self.hidden
            self.hidden = x.detach()
        return x


class Meters(nn.Module):
    """Keeps numbers for a log, which no output depends on."""

    total = squares = 0.0

    def forward(self, x):
        self.total += x.detach().sum()
        self.squares = self.squares + x.detach().square().sum()
        return x


class AverageAfterWarmUp(nn.Module):
    """Uses its moving average only in later passes."""

    passes = 0
    average = 1.0

    def forward(self, x):
        if self.training:
            self.passes += 1
            self.average = 0.9 * self.average + 0.1 * x.detach().abs().mean()
        return x / self.average if self.passes > 6 else x


class Annealed(nn.Module):
    """Overwrites its scale in each training pass, and reads the last one in validation."""

    passes = 0

    def __init__(self):
        super().__init__()
        self.scale = torch.ones((), dtype=torch.float64)

    def forward(self, x):
        if self.training:
            self.passes += 1
            self.scale = x.new_tensor(1 + self.passes / 10)
        return x * self.scale


class ShiftedInValidation(nn.CrossEntropyLoss):
    """Adds to the validation's loss a number that the training only adds to."""

    def __init__(self):
        super().__init__()
        self.total = torch.ones((), dtype=torch.float64)

    def forward(self, output, labels):
        loss = super().forward(output, labels)
        if not self.training:
            return loss + self.total
        self.total += loss.detach()
        return loss


def test_a_tensor_that_each_pass_overwrites_reaches_the_validation_from_divided_batches():
    found = fit(Annealed, comm=world(3))
    assert_plain(found, train_plainly(Annealed))
    assert not is_whole(found[2])


def test_a_sum_that_only_the_loss_of_validation_reads_is_state():
    assert_plain(fit(make_loss=ShiftedInValidation, comm=world(3)), train_plainly(make_loss=ShiftedInValidation))


@pytest.mark.sampled(4)
@pytest.mark.parametrize("ranks", [3, 1, 2])
@pytest.mark.parametrize("layer", [*LAYERS, Mean, AverageAfterWarmUp])
def test_training_and_validation_equal_a_plain_loop(layer, ranks):
    found = fit(layer, comm=world(ranks))
    assert_plain(found, train_plainly(layer))
    assert is_whole(found[2]) == (ranks == 3 and layer is not WarmUp)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("layer", [Scratch, Recurrent, Meters])
def test_caches_and_rows_of_samples_stay_with_their_workers(layer):
    found = fit(layer, comm=world(3))
    assert_plain(found, train_plainly(layer))
    assert not is_whole(found[2])
    assert read_extra(found[0]) == {}


def test_a_worker_that_computes_all_batches_sends_no_cache():
    model, _, _ = fit(lambda: nn.Sequential(Scratch(), Sums()), comm=world(3))
    assert sorted(read_extra(model)) == ["nnlo.attribute.0.1.rows", "nnlo.attribute.0.1.total"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("before", "after"), [(3, 3), (1, 1), (1, 3), (3, 1), (3, 4)])
@pytest.mark.parametrize("layer", LAYERS)
def test_a_resume_gives_the_unbroken_run(tmp_path, layer, before, after):
    options = {"checkpoint": tmp_path, "restore": "auto"}
    fit(layer, epochs=2, comm=world(before), **options)
    expected = train_plainly(layer)
    assert_plain(fit(layer, comm=world(after), **options), expected)
    assert_plain(fit(layer, comm=world(after), **options), expected)  # the finished run


def test_the_workers_that_a_resume_adds_start_from_the_first_workers_attributes(tmp_path):
    fit(WarmUp, epochs=2, checkpoint=tmp_path)
    assert_plain(fit(WarmUp, restore=tmp_path, comm=world(3)), train_plainly(WarmUp))


@pytest.mark.sampled(3)
@pytest.mark.parametrize("options", [{}, {"mode": "downpour"}], ids=["default", "downpour"])
@pytest.mark.parametrize("layer", LAYERS)
def test_the_best_weights_come_with_their_attributes(layer, options):
    model, loss, history = fit(layer, labels=WRONG_Y, restore_best_weights=True, comm=world(3), **options)
    assert history["best_weights"]["epoch"] < len(history["epochs"])
    assert score(model, loss, WRONG_Y) == pytest.approx(history["best_weights"]["value"])


@pytest.mark.parametrize("suffix", ["pt", "safetensors"])
def test_files_of_weights_have_the_attributes_where_torch_does_not_look(tmp_path, suffix):
    _, loss, history = fit(Sums, output=tmp_path, comm=world(3))
    build(Sums).load_state_dict(torch.load(next(tmp_path.glob("*_weights.pt"))))
    fresh = build(Sums)
    load_weights(fresh, next(tmp_path.glob(f"*_weights.{suffix}")))
    assert score(fresh, loss) == pytest.approx(history["epochs"][-1]["val_loss"])


@pytest.mark.parametrize("ranks", [1, 3])
def test_the_best_model_of_a_search_has_its_attributes(ranks):
    def make_model():
        return build(Sums)

    options = {"optimizer": "sgd", "epochs": 2, "hyper_opt": "grid", "verbose": False, "comm": world(ranks)}
    result = nnlo.search(make_model, {"lr": [0.1, 0.2]}, loader(), (VAL_X, VAL_Y), **options)
    best = min(trial["value"] for trial in result.trials)
    assert score(result.best_model, nn.CrossEntropyLoss()) == pytest.approx(best)
