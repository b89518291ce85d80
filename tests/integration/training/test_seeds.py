"""Without `seed`, the Python calls train as if they were given the seed that the script has given torch."""

from __future__ import annotations

import pytest
import torch

from nnlo.errors import OptionsError
from tests.support.seeded_runs import build, fit, loop, losses, search

both_ways = pytest.mark.parametrize("train", [fit, loop])


@both_ways
def test_the_scripts_seed_is_the_default_of_all_its_trainings(train):
    torch.manual_seed(7)
    first = train()
    second = train()
    assert first["seed"] == first["arguments"]["seed"] == 7
    assert losses(first) == losses(second) == losses(train(seed=7)) != losses(train(seed=0))


@both_ways
def test_an_unseeded_script_has_the_seed_zero(train):
    torch.seed()
    assert losses(train()) == losses(train(seed=0))


@both_ways
def test_a_resumed_run_keeps_its_seed(train, tmp_path):
    torch.manual_seed(7)
    train(checkpoint=tmp_path)
    torch.manual_seed(8)
    resumed = train(epochs=2, checkpoint=tmp_path, restore="auto")
    assert resumed["seed"] == 7
    assert losses(resumed) == losses(train(epochs=2, seed=7))


def test_a_resumed_run_refuses_another_given_seed(tmp_path):
    torch.manual_seed(7)
    fit(checkpoint=tmp_path)
    with pytest.raises(OptionsError, match="the saved run had seed=7"):
        fit(epochs=2, checkpoint=tmp_path, restore="auto", seed=8)


@pytest.mark.parametrize("first_options", [{}, {"seed": 5}])
def test_later_fits_hold_the_same_samples_out(first_options):
    model = build()
    held_out = []

    def validate(model, batch):
        held_out[-1].update(batch[0][:, 0].tolist())
        return model(batch[0]).mean()

    for seed, options in enumerate([first_options, {}, {}], 1):
        torch.manual_seed(seed)
        held_out.append(set())
        fit(model, validation_step=validate, **options)
    assert held_out[0] == held_out[1] == held_out[2]
    assert 12 <= len(held_out[0]) < 24


def test_a_second_fit_resumes_in_another_script(tmp_path):
    def fit_twice(**options):
        torch.manual_seed(7)
        model = build()
        fit(model)
        torch.manual_seed(8)
        return fit(model, **options)

    fit_twice(checkpoint=tmp_path)
    torch.manual_seed(9)
    assert losses(fit(epochs=2, checkpoint=tmp_path, restore="auto")) == losses(fit_twice(epochs=2))


def test_a_search_takes_the_scripts_seed():
    torch.manual_seed(7)
    assert search() == search(seed=7) != search(seed=0)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 7])
def test_a_resumed_search_keeps_its_seed(seed, tmp_path):
    torch.manual_seed(seed)
    search(checkpoint=tmp_path)
    torch.manual_seed(8)
    assert search(2, checkpoint=tmp_path, opt_restore=True) == search(2, seed=seed)
