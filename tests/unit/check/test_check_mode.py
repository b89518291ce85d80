"""Under the check, all floats are float64, and the parts of a batch get the random numbers of one process."""

import io
import random

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, Dataset, default_collate

from nnlo.check import generators
from nnlo.check.draws import Draws
from nnlo.check.mode import CheckMode
from nnlo.check.reading import SeededKeys, adapt_loader

pytestmark = pytest.mark.slow  # a dispatch mode imports torch's compiler
SAMPLES = 12
PARTS = (slice(0, 7), slice(7, 12))
WHOLE = slice(0, SAMPLES)


@pytest.mark.parametrize(
    "make",
    [
        lambda: torch.ones(2).float(),
        lambda: torch.ones(2).half(),
        lambda: torch.zeros(2, dtype=torch.float32),
        lambda: torch.tensor([1.0], dtype=torch.float32),
        lambda: torch.from_numpy(np.ones(2, np.float32)),
        lambda: torch.FloatTensor([1.0]),
        lambda: torch.autocast("cpu")(torch.mm)(torch.ones(2, 2), torch.ones(2, 2)),
    ],
)
def test_floats_are_float64(make):
    with CheckMode():
        assert make().dtype is torch.float64


def test_a_file_of_float32_keeps_its_values():
    file = io.BytesIO()
    torch.save(torch.tensor([0.5, 3.0]), file)
    file.seek(0)
    with CheckMode():
        product = torch.load(file) @ torch.ones(2)
    assert (product.item(), product.dtype) == (3.5, torch.float64)


def test_a_forward_pass_that_is_repeated_within_the_backward_pass_is_in_float64():
    x = torch.tensor([1 / 3], dtype=torch.float64, requires_grad=True)
    with CheckMode():
        checkpoint(lambda x: x.float().square(), x, use_reentrant=False).backward()
    assert x.grad.item() == 2 / 3


def draw(function, rows):
    draws = Draws("step")
    draws.parts.append((rows, SAMPLES))
    with CheckMode(), Draws.use(draws):
        return function(torch.linspace(0.1, 0.9, SAMPLES * 3).view(SAMPLES, 3)[rows]), draws


@pytest.mark.parametrize(
    "function",
    [
        torch.randn_like,
        torch.bernoulli,
        lambda x: torch.rand(len(x)),
        lambda x: torch.randint(1000, (len(x),)),
        lambda x: torch.empty_like(x).bernoulli_(0.5),
        lambda x: torch.multinomial(x, 1),
        lambda x: torch.normal(x, 1.0),
        lambda x: torch.randn(len(x), 2, generator=torch.Generator().manual_seed(len(x))),
        lambda x: torch.randn(4, len(x)).T,
    ],
)
def test_a_part_gets_its_rows_of_real_random_numbers(function):
    whole, alone = draw(function, WHOLE)
    parts = [draw(function, rows) for rows in PARTS]
    assert torch.equal(torch.cat([part for part, _ in parts]), whole)
    assert len(whole.unique(dim=0)) > 1
    assert all(draws.notes == alone.notes for _, draws in parts)


def test_dropout_keeps_everything():
    assert draw(lambda x: F.dropout(x, 0.5) / x, PARTS[0])[0].unique().tolist() == [2.0]


def test_noise_without_a_row_for_each_sample_is_constant_and_named():
    results = [draw(lambda x: torch.randn(2 * len(x)), rows) for rows in (WHOLE, *PARTS)]
    assert len(torch.cat([noise for noise, _ in results]).unique()) == 1
    assert [line.partition(",")[0] for line in results[0][1].constants] == ["test_check_mode.py"]


def test_indices_for_a_global_batch_are_real_and_alike():
    whole, part = (draw(lambda _: torch.randint(1000, (64,)), rows)[0] for rows in (WHOLE, PARTS[1]))
    assert torch.equal(whole, part)
    assert len(whole.unique()) > 32


def test_draws_that_cannot_be_aligned_have_other_notes():
    alone, part = (draw(lambda x: torch.randint(9, (2 * len(x),)), rows)[1] for rows in (WHOLE, PARTS[1]))
    assert alone.notes != part.notes


class Augmented(Dataset):
    def __init__(self):
        self.unseeded = np.random.default_rng()

    def __getitem__(self, key):
        return torch.tensor([key, random.random(), np.random.rand(), torch.rand(()), self.unseeded.random()])


def test_the_samples_of_a_part_are_those_of_one_process(monkeypatch):
    monkeypatch.setattr(generators, "_own", set())

    def read(rows):
        keys = SeededKeys(np.arange(SAMPLES), rows)
        loader = DataLoader(
            Augmented(), batch_sampler=[keys], collate_fn=lambda samples: noisy(default_collate(samples))
        )
        generators.find_own()
        adapt_loader(loader)
        return next(iter(loader))

    def noisy(batch):
        return batch + torch.randn_like(batch)

    assert torch.equal(torch.cat([read(rows) for rows in PARTS]), read(WHOLE))
