"""Large arrays and long lists among a program's variables neither keep it from its trial nor get a trace of it."""

from __future__ import annotations

import logging
import tempfile
import tracemalloc
from collections import deque

import numpy as np
import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.model.inspect import write_guard
from nnlo.model.inspect.reachable import list_reachable
from nnlo.model.inspect.snapshot import Snapshot
from nnlo.model.inspect.walker import Member
from tests.support.batch_losses import assert_same_model, dice
from tests.support.hard_programs import WHOLE, Program, mixup, plain_step, step_with


@pytest.fixture(autouse=True)
def _little_room(monkeypatch):
    monkeypatch.setattr(write_guard, "_MOST_BYTES", 1000)


def map_file():
    with tempfile.TemporaryFile() as file:
        return np.memmap(file, float, "w+", shape=(8, 2))


STORES = {
    "tensor": lambda: torch.zeros(500, 2),
    "array": lambda: np.zeros((500, 2)),
    "array of a tensor": lambda: torch.zeros(500, 2).numpy(),
    "mapped file": map_file,
    "list of tensors": lambda: list(torch.zeros(5000, 2)),
    "list of arrays": lambda: list(np.zeros((5000, 2))),
    "tuple of a tensor's arrays": lambda: tuple(torch.zeros(5000, 2).numpy()),
    "dict of tensors": lambda: {key: torch.zeros(2) for key in range(5000)},
    "deque of tensors": lambda: deque(torch.zeros(300, 2)),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", STORES)
@pytest.mark.parametrize(("inner", "is_whole"), [(plain_step, False), (mixup, True)])
def test_a_step_that_reads_a_store_gets_its_trial(name, inner, is_whole, caplog):
    caplog.set_level(logging.INFO, "nnlo")
    store = STORES[name]()
    program = Program("", step=lambda model, batch: inner(model, batch) * (1 + float(store[7][0])))
    model, history = program.fit(VirtualWorld(4))
    assert_same_model(model, program.train_plainly()[0])
    assert ["relates the samples" in text for text in history.get("warnings", [])] == [True] * is_whole
    assert "cannot compare" not in caplog.text
    store[7][0] = 1  # it is writable again


def assign(store):
    store[7][0] += 1


def add_by_torch(store):
    torch.as_tensor(store[7]).add_(1)


def add_by_numpy(store):
    row = np.asarray(store[7])
    row += 1


def save(store):
    holder = {"store": store}
    snapshot = Snapshot()
    return snapshot.add_members([Member("store", holder, "store", store)], nn.Identity()), snapshot, holder


@pytest.mark.filterwarnings("ignore:The given NumPy array is not writable", "ignore:__array")
@pytest.mark.parametrize("name", STORES)
@pytest.mark.parametrize("write", [assign, add_by_torch, add_by_numpy])
def test_a_write_is_undone_or_refused(name, write):
    store = STORES[name]()
    guard, saved, holder = save(store)
    for _ in range(2):
        try:
            with guard.undoing():
                write(holder["store"])
                write(holder["store"])
                assert store[7][0] == 2
        except ValueError as error:
            assert "read-only" in str(error)
            assert write is add_by_numpy or (write is assign and not torch.is_tensor(store[7]))
        saved.restore()
        assert holder["store"] is store
        assert not store[7].any()


def test_writes_to_overlapping_views_and_new_data_are_undone():
    store = torch.zeros(500, 2)
    with save(store)[0].undoing():
        store[3].add_(1)
        store.mul_(2)
        store.data[2:5] = 7
    with save(store)[0].undoing():
        store.data = torch.ones(3)
    assert torch.equal(store, torch.zeros(500, 2))


@pytest.mark.parametrize("make", [np.zeros, lambda size: torch.zeros(size).numpy()])
def test_a_large_array_is_not_copied(make):
    store = make(1 << 22)
    tracemalloc.start()
    try:
        with save(store)[0].undoing():
            assert tracemalloc.get_traced_memory()[1] < store.nbytes / 4
    finally:
        tracemalloc.stop()


def test_a_step_that_writes_to_a_large_tensor_is_tried_without_a_trace():
    def train(**options):
        store = torch.zeros(500, 2)

        def step(model, batch):
            store[7] += 1
            return plain_step(model, batch)

        assert "warnings" not in Program("", step=step).fit(VirtualWorld(4), **options)[1]
        return store

    assert torch.equal(train(), train(gather_loss=False))


def writing(function):
    """Return `function` with a write that keeps it from its trial."""
    store = np.zeros((500, 2))

    def wrapped(first, second):
        assign(store)
        return function(first, second)

    return wrapped


def gathering_step(model, batch):
    return dice(*nnlo.gather((model(batch[0]), batch[1])))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("step", "options", "is_whole"),
    [
        (step_with(dice), {}, True),
        (plain_step, {"micro_batch": 2}, True),
        (plain_step, {"gather_loss": False}, False),
        (plain_step, {"micro_batch": 1}, False),
        (gathering_step, {}, False),
    ],
)
def test_without_a_trial_a_batch_is_divided_only_if_something_vouches_for_it(step, options, is_whole):
    program = Program("", step=writing(step))
    model, history = program.fit(VirtualWorld(4), **options)
    assert_same_model(model, program.train_plainly()[0])
    warnings = history.get("warnings", [])
    assert [WHOLE in text and "gather_loss=False" in text for text in warnings] == [True] * is_whole


def test_a_step_that_names_pytest_does_not_lead_to_the_session():
    members = list_reachable({"step": lambda model, batch: pytest.fail("no step is run")}, nn.Identity())
    assert [member.path for member in members] == ["step", "step.pytest"]
