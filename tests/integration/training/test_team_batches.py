"""A team trains on all rows of a batch of any form, and its buffers see the batch once."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, IterableDataset, default_collate

import nnlo
from nnlo.comm.virtual import VirtualWorld

LR = 0.1
BATCH = 8
WHOLE = "one rank of a team computes each batch whole"


def draw(*shape: int) -> Tensor:
    return torch.randn(shape, dtype=torch.float64)


def fit(model: nn.Module, data: Any, ranks: int, workers: int = 1, **options: Any) -> Any:
    options = {"optimizer": "sgd", "lr": LR, "epochs": 1, "verbose": False, "loss": "mse", **options}
    return nnlo.fit(model, data, comm=VirtualWorld(1 + workers * ranks), n_processes=ranks, **options)


class Running(nn.Linear):
    """Sums along the first axis if there are three, so that a cut of the time changes its output."""

    def __init__(self) -> None:
        super().__init__(3, 2, dtype=torch.float64)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x.cumsum(0) if x.ndim == 3 else x)


def join_hits(events: list[Any]) -> Any:
    return tuple(map(torch.cat, zip(*events, strict=True)))


def add_views(samples: list[Any]) -> Any:
    x, y = default_collate(samples)
    return torch.cat([x, -x]), torch.cat([y, y])


def put_time_first(samples: list[Any]) -> Any:
    return tuple(pad_sequence(list(side)) for side in zip(*samples, strict=True))


def mix(samples: list[Any]) -> Any:
    return tuple((side + side.flip(0)) / 2 for side in default_collate(samples))


def drop_negative(samples: list[Any]) -> Any:
    return default_collate([sample for sample in samples if sample[0][0] > -0.5])


def trim(samples: list[Any]) -> Any:
    return default_collate(sorted(samples, key=lambda sample: sample[0].norm())[:-1])


def keep_half(samples: list[Any]) -> list[Any]:
    return sorted(samples, key=lambda sample: sample[0].norm())[: -(-len(samples) // 2)]


def take_differences(samples: list[Any]) -> Any:
    return tuple(side.diff(dim=0) for side in default_collate(samples))


def name_sides(samples: list[Any]) -> Any:
    return dict(zip("xy", default_collate(samples), strict=True))


def step_on_dict(model: nn.Module, batch: Any) -> Tensor:
    return F.mse_loss(model(batch["x"]), batch["y"])


def make_samples(lengths: Callable[[int], tuple[int, ...]] = lambda _: ()) -> list[Any]:
    """Two full batches and a short one."""
    torch.manual_seed(0)
    return [(draw(*lengths(number), 3), draw(*lengths(number), 2)) for number in range(2 * BATCH + 5)]


class Stream(IterableDataset[Any]):
    def __init__(self, samples: list[Any]) -> None:
        self.samples = samples

    def __iter__(self) -> Iterator[Any]:
        return iter(self.samples)


def check_against_plain_loop(loader: Any, ranks: int, model: nn.Module | None = None, **options: Any) -> None:
    model = model or Running()
    plain = copy.deepcopy(model)
    optimizer = torch.optim.SGD(plain.parameters(), lr=LR)
    for batch in loader:
        optimizer.zero_grad()
        step_on_dict(plain, batch if isinstance(batch, dict) else dict(zip("xy", batch, strict=True))).backward()
        optimizer.step()
    fit(model, loader, ranks, **options)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=1e-10, atol=1e-12)


COLLATIONS = {
    "hits": (join_hits, lambda number: (2 + number % 3,)),
    "two views": (add_views, lambda _: ()),
    "time first": (put_time_first, lambda _: (5,)),
    "as many steps as samples": (put_time_first, lambda _: (BATCH,)),
    "mixed samples": (mix, lambda _: ()),
    "samples left out": (drop_negative, lambda _: ()),
    "trimmed": (trim, lambda _: ()),
    "differences": (take_differences, lambda _: ()),
    "the two smallest": (lambda samples: default_collate(keep_half(samples)[:2]), lambda _: ()),
    "half, with the time first": (lambda samples: put_time_first(keep_half(samples)), lambda _: (5,)),
    "the hits of half": (lambda samples: join_hits(keep_half(samples)), lambda number: (2 + number % 3,)),
}


@pytest.mark.sampled(5)
@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.parametrize("kind", COLLATIONS)
def test_a_team_trains_on_all_that_a_collate_fn_returns(kind: str, ranks: int) -> None:
    collate, lengths = COLLATIONS[kind]
    check_against_plain_loop(DataLoader(make_samples(lengths), BATCH, collate_fn=collate), ranks)


@pytest.mark.parametrize(
    ("collate", "expected"),
    [
        (trim, [3, 4]),
        (lambda samples: dict(zip("xy", drop_negative(samples), strict=True)), [3, 3]),
        (add_views, [8, 8]),
    ],
    ids=["trimmed", "filtered in a dict", "two views"],
)
def test_the_ranks_share_the_collated_rows(collate: Any, expected: list[int]) -> None:
    seen = []

    def step(model: nn.Module, batch: Any) -> Tensor:
        named = batch if isinstance(batch, dict) else dict(zip("xy", batch, strict=True))
        seen.append(len(named["x"]))
        return step_on_dict(model, named)

    check_against_plain_loop(DataLoader(make_samples()[:BATCH], BATCH, collate_fn=collate), 2, step=step, loss=None)
    assert sorted(seen[-2:]) == expected


def test_a_team_trains_on_the_half_that_a_collate_fn_keeps_in_a_dict() -> None:
    loader = DataLoader(make_samples(), BATCH, collate_fn=lambda samples: name_sides(keep_half(samples)))
    check_against_plain_loop(loader, 2, step=step_on_dict, loss=None)


@pytest.mark.sampled(7)
@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.parametrize("kind", COLLATIONS)
def test_split_batches_train_on_all_that_a_collate_fn_returns(kind: str, workers: int) -> None:
    collate, lengths = COLLATIONS[kind]
    loader = DataLoader(make_samples(lengths), BATCH, collate_fn=collate)
    check_against_plain_loop(loader, 1, workers=workers, split_batches=True)


def test_unequal_parts_of_split_batches_with_the_time_first_count_by_their_samples_too() -> None:
    collate, lengths = COLLATIONS["time first"]
    loader = DataLoader(make_samples(lengths), BATCH, collate_fn=collate)
    check_against_plain_loop(loader, 1, workers=3, split_batches=True)


def test_a_batch_stays_whole_if_the_collate_fn_leaves_nothing_of_a_part() -> None:
    samples = make_samples()
    for x, _ in samples[BATCH // 2 : BATCH]:
        x[0] = -1
    check_against_plain_loop(DataLoader(samples, BATCH, collate_fn=drop_negative), 2)


def test_a_team_collates_its_micro_batches() -> None:
    collate, lengths = COLLATIONS["hits"]
    check_against_plain_loop(DataLoader(make_samples(lengths), BATCH, collate_fn=collate), 2, micro_batch=3)


@pytest.mark.parametrize("source", ["samples", "collate_fn", "stream"])
def test_a_team_cuts_dicts(source: str) -> None:
    samples = make_samples()
    loaders = {
        "samples": DataLoader([{"x": x, "y": y} for x, y in samples], BATCH),
        "collate_fn": DataLoader(samples, BATCH, collate_fn=name_sides),
        "stream": DataLoader(Stream(samples), BATCH, collate_fn=name_sides),
    }
    check_against_plain_loop(loaders[source], 3, step=step_on_dict, loss=None)


def test_a_team_cuts_the_collated_rows_of_a_stream() -> None:
    collate, lengths = COLLATIONS["hits"]
    check_against_plain_loop(DataLoader(Stream(make_samples(lengths)), BATCH, collate_fn=collate), 3)


@pytest.mark.parametrize("has_label_for_each_step", [True, False])
def test_a_stream_with_the_time_first_is_computed_whole(
    has_label_for_each_step: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def collate(samples: list[Any]) -> Any:
        x, y = put_time_first(samples)
        return x, y if has_label_for_each_step else y[-1]

    model = Running()
    if not has_label_for_each_step:
        model.register_forward_hook(lambda _, __, output: output[-1])
    check_against_plain_loop(DataLoader(Stream(make_samples(lambda _: (5,))), BATCH, collate_fn=collate), 2, model)
    assert caplog.text.count(WHOLE) == 1
    assert "an array of shape (5, 8, 3)" in caplog.text


def test_a_team_passes_over_a_batch_without_any_sample() -> None:
    samples = make_samples()
    with_gap = [*samples[:BATCH], *[None] * BATCH, *samples[BATCH:]]

    def collate(part: list[Any]) -> Any:
        return default_collate([sample for sample in part if sample is not None])

    models = [Running()]
    models.append(copy.deepcopy(models[0]))
    for model, data in zip(models, (samples, with_gap), strict=True):
        fit(model, DataLoader(data, BATCH, collate_fn=collate), 2)
    torch.testing.assert_close(models[1].state_dict(), models[0].state_dict())


class Noisy(list[Any]):
    def __getitem__(self, index: Any) -> Any:
        x, y = super().__getitem__(index)
        return x + draw(3), y


@pytest.mark.parametrize("collate", [None, add_views])
def test_a_dataset_draws_the_random_numbers_of_one_worker(collate: Any) -> None:
    loader = DataLoader(Noisy(make_samples()), BATCH, shuffle=True, collate_fn=collate)
    models = [Running()]
    models.append(copy.deepcopy(models[0]))
    for model, ranks in zip(models, (3, 1), strict=True):
        fit(model, loader, ranks, mode="downpour", seed=1)
    torch.testing.assert_close(models[0].state_dict(), models[1].state_dict(), rtol=1e-10, atol=1e-12)


class Counting(Running):
    def __init__(self, counts_samples: bool) -> None:
        super().__init__()
        self.counts_samples = counts_samples
        self.register_buffer("seen", torch.tensor(0))

    def forward(self, x: Tensor) -> Tensor:
        self.seen += len(x) if self.counts_samples else 1
        return super().forward(x)


@pytest.mark.parametrize("counts_samples", [True, False])
def test_integer_buffers_are_those_of_a_plain_loop(counts_samples: bool, caplog: pytest.LogCaptureFixture) -> None:
    check_against_plain_loop(DataLoader(make_samples(), BATCH), 3, Counting(counts_samples))
    assert caplog.text.count(WHOLE) == counts_samples


def test_batch_norm_takes_parts_of_one_sample() -> None:
    model = nn.Sequential(nn.BatchNorm1d(3, dtype=torch.float64), Running())
    check_against_plain_loop(DataLoader(make_samples(), 5, drop_last=True), 3, model)


@pytest.mark.parametrize("options", [{}, {"micro_batch": 4}], ids=str)
@pytest.mark.parametrize("gather", [lambda rows: rows, nnlo.gather], ids=["plain", "nnlo.gather"])
def test_with_batch_all_the_loss_of_a_team_gets_all_samples(gather: Any, options: dict[str, int]) -> None:
    x, y = default_collate(make_samples())
    model = Running()
    plain = copy.deepcopy(model)
    (plain(x) - y).std().backward()
    torch.optim.SGD(plain.parameters(), lr=LR).step()
    fit(model, (x, y), 3, batch="all", loss=lambda output, labels: gather(output - labels).std(), **options)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=1e-10, atol=1e-12)


def test_a_team_is_not_advised_to_split_batches(caplog: pytest.LogCaptureFixture, capsys: Any) -> None:
    with caplog.at_level(logging.INFO, "nnlo"):
        fit(Running(), DataLoader(make_samples(), 4), 2, workers=2, synchronous=True, verbose=True)
    said = caplog.text + "".join(capsys.readouterr())
    assert "global batch 8" in said
    assert "split_batches" not in said and "leave out" not in said
