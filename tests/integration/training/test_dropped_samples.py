"""Split batches give the weights of a plain loop if `collate_fn` drops samples, or are refused."""

from __future__ import annotations

import logging
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, default_collate

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support.dropping import BATCH, FORMS, Filter, build_model, compute_loss, load, make_samples
from tests.support.split_cases import Stream


def check_against_plain_loop(loader: Any, workers: int, **options: Any) -> None:
    plain, model = build_model(), build_model()
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for batch in loader:
        optimizer.zero_grad()
        compute_loss(plain, batch).backward()
        optimizer.step()
    options |= {"optimizer": "sgd", "lr": 0.1, "epochs": 1, "verbose": False, "split_batches": True}
    nnlo.fit(model, loader, step=compute_loss, comm=VirtualWorld(1 + workers), **options)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=1e-10, atol=1e-12)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.parametrize("form", FORMS)
def test_a_filter_of_corrupt_samples_stays_divided(form: str, workers: int, caplog: pytest.LogCaptureFixture) -> None:
    check_against_plain_loop(load(form), workers)
    assert "whole" not in caplog.text


@pytest.mark.sampled(2)
@pytest.mark.parametrize("form", ["dict", "time first"])
@pytest.mark.parametrize(("is_stream", "options"), [(True, {}), (False, {"micro_batch": 2})])
def test_streams_and_micro_batches_are_filtered_too(form: str, is_stream: bool, options: dict[str, Any]) -> None:
    check_against_plain_loop(load(form, is_stream), 3, **options)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("form", FORMS)
def test_further_epochs_without_corrupt_samples_collate_only_their_parts(form: str) -> None:
    def count_calls(epochs: int) -> int:
        calls = []

        def collate(samples: list[Any]) -> Any:
            calls.append(len(samples))
            return FORMS[form](samples)

        loader = DataLoader(make_samples()[:40], BATCH, collate_fn=collate)
        nnlo.fit(build_model(), loader, step=compute_loss, comm=VirtualWorld(3), epochs=epochs, verbose=False)
        return len(calls)

    assert count_calls(11) - count_calls(10) == 5 * 2  # the first ten epochs begin with a trial


def test_a_choice_among_the_samples_of_a_later_batch_is_refused() -> None:
    def drop_repeated(samples: list[Any]) -> Any:
        return default_collate(list({float(x[0]): (x, y) for x, y in samples}.values()))

    samples = make_samples()[:40]
    batches = [*torch.arange(40).view(-1, BATCH).tolist(), [0, 1, 0, 1, 0, 2, 3, 4]]
    loader = DataLoader(samples, batch_sampler=batches, collate_fn=drop_repeated)
    with pytest.raises(OptionsError, match="leaves 2 of 4 samples, but 4 if it gets each alone"):
        check_against_plain_loop(loader, 2)
    check_against_plain_loop(loader, 2, collate_whole=True)


def drop_outliers(samples: list[Any]) -> list[Any]:
    """Keep no sample alone. Only a batch of 6 or more samples can have an outlier."""
    values = torch.stack([x[0] for x, _ in samples])
    limit = values.mean() + 2.2 * (values - values.mean()).square().mean().sqrt()
    return [sample for sample, value in zip(samples, values, strict=True) if value < limit]


CHOICES = {
    "even number": lambda samples: samples[: len(samples) // 2 * 2],
    "multiple of 4, or all": lambda samples: samples[: len(samples) // 4 * 4] or samples,
    "outliers": drop_outliers,
}


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("workers", "is_stream"), [(2, False), (3, False), (2, True)])
@pytest.mark.parametrize("choice", CHOICES)
def test_a_choice_that_the_first_batches_hide_is_collated_whole(choice: str, workers: int, is_stream: bool) -> None:
    samples = make_samples()[:38]
    samples[36][0][0] = 100  # in the short last batch
    data = Stream(samples) if is_stream else samples
    loader = DataLoader(data, BATCH, collate_fn=lambda own: default_collate(CHOICES[choice](own)))
    check_against_plain_loop(loader, workers)


@pytest.mark.parametrize("form", FORMS)
def test_a_filter_that_drops_first_samples_stays_divided(form: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "nnlo")
    samples = make_samples()[:40]
    for x, _ in samples[::5]:
        x[0] = torch.nan
    check_against_plain_loop(DataLoader(samples, BATCH, collate_fn=Filter(form)), 2)
    assert "whole" not in caplog.text


def test_an_error_of_collate_fn_is_not_taken_for_a_dropped_part() -> None:
    def reject_corrupt(samples: list[Any]) -> Any:
        if len(Filter("lists")(samples)["x"]) < len(samples):
            raise ValueError("a corrupt sample")
        return default_collate(samples)

    samples = make_samples()
    loader = DataLoader(samples[:40] + samples[48:56], BATCH, collate_fn=reject_corrupt)
    with pytest.raises(Exception, match="a corrupt sample"):
        nnlo.fit(build_model(), loader, step=compute_loss, comm=VirtualWorld(3), epochs=1, verbose=False)
