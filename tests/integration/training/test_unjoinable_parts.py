"""A later batch whose parts cannot be joined for the loss is computed whole."""

import pytest
import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import TrainingError
from nnlo.roles.compute.step_calls import StepCalls
from tests.support.batch_losses import SAMPLES, assert_same_model, build, dice, fit, train_plainly
from tests.support.unjoinable import CASES, assert_exact, loss, make_loader

SOME_WHOLE = "one worker computes some batches whole"


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", CASES)
def test_the_training_is_that_of_plain_torch(name):
    history = assert_exact(VirtualWorld(4), name)
    assert [SOME_WHOLE in text for text in history["warnings"]] == [True]


@pytest.mark.parametrize("name", ["buffers", "BatchNorm"])
def test_a_team_computes_the_batch_whole(name):
    assert_exact(VirtualWorld(4), name, n_processes=3, split_batches=False, mode="downpour")


@pytest.mark.parametrize("options", [{"sync_every": 2}, {"optimizer": "lbfgs", "optimizer_params": {"max_iter": 2}}])
def test_options_mean_what_they_do_for_one_worker(options):
    models = build(), build()
    for ranks, model in zip((2, 4), models, strict=True):
        fit(VirtualWorld(ranks), model, make_loader(), loss=loss, metrics=[], **options)
    assert_same_model(*models)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"gather_loss": True}, "differ in more than"),
        ({"optimizer": "lbfgs", "sync_every": 2}, "several batches whole"),
    ],
)
def test_what_cannot_be_computed_whole_is_refused(options, text):
    with pytest.raises(TrainingError, match=text):
        fit(VirtualWorld(4), build(), make_loader(), loss=loss, metrics=[], **options)


def test_a_mean_over_samples_of_unequal_length_stays_divided():
    def mean(output, labels):
        is_real = labels.ne(0)
        return ((output[..., 0] - labels).square().mul(is_real).sum(1) / is_real.sum(1)).mean()

    def pad_both(samples):
        return [pad_sequence(side, batch_first=True) for side in zip(*samples, strict=True)]

    sizes = [2 + row * 7 % 9 for row in range(len(SAMPLES))]
    sequences = [(x.expand(size, 4), x[:1].expand(size)) for (x, _), size in zip(SAMPLES, sizes, strict=True)]
    loader = DataLoader(sequences, 10, collate_fn=pad_both)
    model, plain = build(), build()
    assert "warnings" not in fit(VirtualWorld(4), model, loader, loss=mean, metrics=[], sample_sizes=sizes)
    train_plainly(plain, mean, loader)
    assert_same_model(model, plain)


def test_parts_that_are_too_large_are_computed_whole(monkeypatch):
    gather = StepCalls.gather
    monkeypatch.setattr(StepCalls, "gather", lambda calls, part, weight, _: gather(calls, part, weight, 1))
    model, plain = build(), build()
    assert "too large" in fit(VirtualWorld(4), model, loss=dice)["warnings"][0]
    train_plainly(plain, dice)
    assert_same_model(model, plain)


def test_a_loss_that_fails_on_joined_rows_gets_the_whole_batch(monkeypatch):
    monkeypatch.setattr("nnlo.roles.compute.loss_joiner.join_result", lambda *_: torch.ones(2) + torch.ones(3))
    model, plain = build(), build()
    assert "fails on the joined rows" in fit(VirtualWorld(4), model, loss=dice)["warnings"][0]
    train_plainly(plain, dice)
    assert_same_model(model, plain)
