"""Which datasets and collate functions get a warning that they depend on who reads them."""

import copy

import numpy as np
import pytest
from torch.utils.data import default_collate

from nnlo.data.datasets.reading import PartKeys, Reading, has_getitems
from nnlo.logs import RunWarnings
from nnlo.runtime.rng import RngState
from nnlo.training.readers.watch import SplitReadWatch
from tests.support.readers import BATCH, DEPENDENT, INDEPENDENT, RANDOM_COLLATIONS, SAMPLES, Rows, Walk

ORDERS = {"in order": np.arange(SAMPLES), "shuffled": np.random.default_rng(0).permutation(SAMPLES)}


def read_epoch(dataset, collate=default_collate, order="in order", part=4, watch=None):
    """The first worker's batches, and the warnings."""
    reading = Reading(True, False, False, has_getitems(dataset))
    get_samples = getattr(dataset, "__getitems__", lambda keys: [dataset[key] for key in keys])
    watch = watch or SplitReadWatch(has_fixed_micro_batches=False)
    batches = []
    with RunWarnings() as warnings, RngState():
        for number, rows in enumerate(ORDERS[order].reshape(-1, BATCH)):
            keys = watch.follow(PartKeys(rows, slice(0, part), reading, seed=100 * number))
            batches.append(watch.receive(keys.read(dataset, get_samples, collate)))
    return batches, warnings.texts


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("name", DEPENDENT)
def test_a_cursor_or_a_generator_of_a_dataset_is_named_once(name, order):
    make, place = DEPENDENT[name]
    _, (warning,) = read_epoch(make(), order=order)
    assert place in warning
    assert "collate_whole=True" in warning


@pytest.mark.parametrize("part", [1, 2, 6])
def test_a_cursor_shows_in_parts_of_any_size(part):
    assert len(read_epoch(Walk(), part=part)[1]) == 1


@pytest.mark.parametrize("part", [2, 6])
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("name", INDEPENDENT)
def test_caches_and_seeded_generators_get_no_warning(name, order, part):
    assert read_epoch(INDEPENDENT[name](), order=order, part=part)[1] == []


@pytest.mark.parametrize("name", RANDOM_COLLATIONS)
def test_a_collate_fn_that_draws_is_named_once(name):
    _, (warning,) = read_epoch(Rows(), RANDOM_COLLATIONS[name]())
    assert warning.startswith("collate_fn draws random numbers")


@pytest.mark.parametrize(("name", "warnings"), [("torch", 0), ("attribute", 1)])
def test_fixed_micro_batches_seed_only_the_global_generators(name, warnings):
    watch = SplitReadWatch(has_fixed_micro_batches=True)
    assert len(read_epoch(Rows(), RANDOM_COLLATIONS[name](), watch=watch)[1]) == warnings


@pytest.mark.parametrize("name", ["counter", "queue", "numpy", "python", "torch"])
def test_watching_reads_nothing_and_changes_no_sample(name):
    dataset = DEPENDENT[name][0]()
    twin = copy.deepcopy(dataset)
    batches, _ = read_epoch(dataset)
    expected = [default_collate([twin[key] for key in rows[:4]]) for rows in ORDERS["in order"].reshape(-1, BATCH)]
    assert [x.tolist() for x, _ in batches] == [x.tolist() for x, _ in expected]


def test_later_reads_are_not_watched():
    watch = SplitReadWatch(has_fixed_micro_batches=False)
    read_epoch(Rows(), watch=watch)
    keys = PartKeys([0], slice(0, 1), Reading(True, False, False, False), seed=0)
    assert watch.follow(keys) is keys


def test_an_object_that_cannot_be_inspected_is_read():
    class Unready:
        def __getattribute__(self, name):
            raise RuntimeError("not connected")

    batches, warnings = read_epoch(Rows(client=Unready()))
    assert (len(batches), warnings) == (SAMPLES // BATCH, [])
