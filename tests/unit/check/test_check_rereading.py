"""What `nnlo check` learns of a dataset and a `collate_fn` by calling them twice."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import default_collate

from nnlo.check.arrays import Match
from nnlo.check.mode import CheckMode
from nnlo.check.reading import SharedLog
from nnlo.check.recorder import Rereader
from nnlo.data.batches.kept_samples import SampleCounter
from nnlo.data.datasets.reading import PartKeys, Reading
from nnlo.observer import Observer
from nnlo.runtime.rng import RngState
from tests.support.stateful_data import CURSORS, GENERATORS, INDEPENDENT, LazyNoise, Rows, add_noise


@pytest.fixture
def reread(monkeypatch):
    def read(dataset, collate=default_collate):
        log = SharedLog()
        monkeypatch.setattr(Observer, "current", SimpleNamespace(watch_reading=partial(Rereader, log=log)))
        keys = PartKeys(np.arange(6), slice(0, 6), Reading(True, False, False, False), seed=5)
        with RngState(), CheckMode():
            keys.read(dataset, lambda some: [dataset[key] for key in some], collate, SampleCounter())
        (found,) = log.read().values()
        return found

    return read


@pytest.mark.parametrize("name", CURSORS)
def test_a_cursor_is_found(name, reread):
    make, path = CURSORS[name]
    found = reread(make())
    assert (found.dataset.is_generator, found.collate_fn) == (False, None)
    assert found.dataset.names[:1] == ([path] if path else [])


@pytest.mark.parametrize("name", GENERATORS)
def test_a_generator_of_a_dataset_is_found(name, reread):
    make, path = GENERATORS[name]
    state = reread(make()).dataset
    assert state.is_generator
    assert path in state.names[0]


@pytest.mark.parametrize("name", INDEPENDENT)
def test_caches_and_seeded_generators_are_no_state(name, reread):
    assert reread(INDEPENDENT[name]()).dataset is None


def test_only_an_own_generator_is_a_state_of_a_collate_fn(reread):
    assert reread(Rows(), LazyNoise()).collate_fn == (["collate_fn.generator"], True)
    found = reread(Rows(), partial(add_noise, partial(torch.rand, ())))
    assert (found.collate_fn, found.pieces) == (None, set())


def centre_in_place(samples):
    rows = [x.clone() for x, _ in samples]
    samples.clear()
    return torch.stack(rows) - torch.stack(rows).mean(0)


@pytest.mark.parametrize(
    ("collate", "matches"),
    [
        (default_collate, {Match.PARTS}),
        (centre_in_place, {Match.VALUES}),
        (lambda samples: pad_sequence([x[: 1 + int(x[0] == 1)] for x, _ in samples], True), {Match.SHAPES}),
        (lambda samples: torch.arange(len(samples)), {Match.RENUMBERED}),
        (lambda samples: default_collate(samples)[0].view(-1, 2, 6), set()),
    ],
    ids=["stacks", "mixes", "pads", "numbers", "pairs"],
)
def test_the_pieces_of_a_batch_show_what_a_collate_fn_does(collate, matches, reread):
    found = reread(Rows(), collate)
    assert (found.collate_fn, found.pieces) == (None, matches)
