"""Which changes of a callback reach the objects of another process, whatever holds them and wherever its file lies."""

from __future__ import annotations

import importlib
import io
import logging
import sys
from collections import UserDict, deque
from dataclasses import dataclass
from enum import Enum
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from tqdm import tqdm

from nnlo.errors import TrainingError
from nnlo.model.inspect.fingerprint import describe_state
from nnlo.model.inspect.object_state import ObjectState
from nnlo.model.inspect.settings import list_settings
from nnlo.model.inspect.walker import walk
from nnlo.roles.attributes import AttributeFollower, AttributeWatcher
from nnlo.roles.control import Control

PACKAGE = """
import sys
import torch

SHIFT = 0
package = sys.modules[__name__]

class Knobs:
    def __init__(self):
        self.gain = 1

DEFAULTS = Knobs()

class Base(torch.nn.Module):
    power = 1

class Net(Base):
    def __init__(self):
        super().__init__()
        self.knobs = Knobs()
        self._bias = 0

    def forward(self, x):
        return self._shift(x) ** self.power * self.knobs.gain + self._bias

    def _shift(self, x):
        return sum(part + SHIFT for part in [x])

def step(x):
    return x * package.DEFAULTS.gain * step.factor

step.factor = 1
"""


@pytest.fixture(params=["src", "lib/site-packages"])
def load(request, tmp_path, monkeypatch):
    """Imports the package anew, as another process would."""
    folder = tmp_path / request.param
    folder.mkdir(parents=True)
    (folder / "knob_nets.py").write_text(PACKAGE)
    monkeypatch.syspath_prepend(folder)

    def load():
        sys.modules.pop("knob_nets", None)
        return importlib.import_module("knob_nets")

    yield load
    del sys.modules["knob_nets"]


class Holder(nn.Module):
    def __init__(self, part):
        super().__init__()
        self.part = part


@dataclass(slots=True)
class Slotted:
    gain: float = 1.0


class Records:
    def __init__(self):
        self.rows = []

    def log(self, loss):
        self.rows.append({"loss": loss})


class Writer:
    def __init__(self):
        self.file = io.StringIO()
        self.lines = 0
        self.last = None

    def log(self, loss):
        print(loss, file=self.file)
        self.lines += 1
        self.last = SimpleNamespace(loss=loss)


def rank(model):
    loss = SimpleNamespace(function=None, step=SimpleNamespace(training=None))
    topology = SimpleNamespace(processes=1)
    job = SimpleNamespace(loss=loss, given_loss=loss, data=None, topology=topology, shares_validation=False)
    return job, SimpleNamespace(module=model, exchange_group=None)


def carry(change, part, workers_part, times=1):
    """Has a callback change `part` of rank 0's model, and a worker follow. Returns what is sent."""
    watcher = AttributeWatcher(*rank(Holder(part)))
    for _ in range(times):
        with watcher.watch():
            change(part)
    AttributeFollower(*rank(Holder(workers_part))).adopt(watcher.changes)
    return watcher.changes


@pytest.mark.parametrize(
    ("statement", "output"),
    [("net.knobs.gain = 5", 10), ("net._bias = 5", 7), ("SHIFT = 1; net(0)", 3), ("Base.power = 3", 8)],
)
def test_a_setting_of_a_packages_model_is_carried(load, statement, output):
    package, workers = load(), load().Net()
    package.net = package.Net()
    carry(lambda _: exec(statement, vars(package)), package.net, workers)
    assert workers(2) == output


@pytest.mark.parametrize("statement", ["DEFAULTS.gain = 5", "step.factor = 5"])
def test_a_setting_of_a_packages_function_is_carried(load, statement):
    package, workers = load(), load()
    carry(lambda _: exec(statement, vars(package)), package.step, workers.step)
    assert workers.step(2) == 10


@pytest.mark.parametrize(
    ("create", "change"),
    [
        (Slotted, lambda part: setattr(part, "gain", 2.0)),
        (lambda: {"a.b": [Slotted()], "a": {}}, lambda part: setattr(part["a.b"][0], "gain", 2.0)),
        (lambda: {3: 1.0}, lambda part: part.update({3: 2.0, "new": 1})),
        (lambda: {"gain": 1.0}, lambda part: part.update({"blocks.0": 2.0})),
        (lambda: UserDict(gain=1.0), lambda part: part.update(gain=2.0)),
        (lambda: {"first"}, lambda part: part.add("second")),
        (lambda: deque([1, 2], 2), lambda part: part.append(3)),
    ],
    ids=["slots", "nested", "keys", "key with a dot", "user dict", "set", "deque"],
)
def test_a_workers_object_ends_equal(create, change):
    part, workers = create(), create()
    carry(change, part, workers)
    assert workers == part != create()


@pytest.mark.parametrize(
    ("create", "change"),
    [
        (Slotted, lambda part: setattr(part, "gain", torch.ones(2))),
        (Slotted, lambda part: setattr(part, "gain", {1, 2})),
        (lambda: {"gain": 1.0}, lambda part: part.pop("gain")),
        (lambda: [torch.relu, torch.tanh], lambda part: part.pop()),
        (dict, lambda part: part.update({3: 1.0})),
        (list, lambda part: part.append({"gain": 1.0})),
        (lambda: [1.0] * 1000, lambda part: part.__setitem__(701, torch.ones(2))),
        (lambda: torch.distributions.Normal(0.0, 1.0), lambda part: part.scale.mul_(2)),
    ],
    ids=["tensor", "new set", "deleted", "shortened", "number as new key", "dict in list", "long list", "distribution"],
)
def test_what_cannot_be_carried_is_refused(create, change):
    with pytest.raises(TrainingError, match=r"changed 'model\.part.*': only numbers"):
        carry(change, create(), create())


@pytest.mark.parametrize(
    ("create", "change"),
    [
        (lambda: tqdm(file=io.StringIO()), lambda bar: bar.update()),
        (lambda: logging.Logger("own"), lambda logger: logger.addHandler(logging.NullHandler())),
    ],
    ids=["tqdm", "logging"],
)
def test_a_librarys_logger_is_not_looked_into(create, change, caplog):
    assert carry(change, create(), None) == {}
    assert not caplog.text


@pytest.mark.parametrize("logger", [Writer, Records])
@pytest.mark.parametrize("on_all_ranks", [True, False])
def test_another_logger_is_not_refused(logger, on_all_ranks, caplog):
    carry(lambda part: part.log(0.5), logger(), logger() if on_all_ranks else None, times=3)
    assert not caplog.text


def test_an_enum_does_not_lead_to_its_other_members():
    kind = Enum("Kind", "SUM MEAN")
    assert [member.path for member in walk({"loss": kind.SUM}, list_settings)] == ["loss"]


def test_a_private_setting_that_may_be_a_cache_is_not_sent(load, caplog):
    def change(net):
        net(2)
        net._bias += 1

    assert carry(change, load().Net(), load().Net(), times=3) == {}
    assert not caplog.text


def test_a_stored_path_need_not_be_the_first_to_its_object():
    settings = SimpleNamespace(gain=1.0)
    model = Holder([Slotted(settings), settings])
    AttributeWatcher(*rank(model)).restore({"model.part.1.gain": "0.5"})
    assert settings.gain == 0.5


@pytest.mark.slow
def test_hugging_face_configs_are_carried_without_walking_the_library(tmp_path):
    from transformers import GPT2Config, GPT2LMHeadModel

    def create():
        return GPT2LMHeadModel(GPT2Config(vocab_size=8, n_embd=4, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0))

    def change(model):
        model.config.use_cache = False
        model.generation_config.max_new_tokens = 2
        model.generate(torch.ones(1, 2, dtype=torch.int64))
        model.save_pretrained(tmp_path)

    workers = create()
    carry(change, create(), workers)
    assert (workers.config.use_cache, workers.generation_config.max_new_tokens) == (False, 2)
    assert len(list(walk({"model": workers}, list_settings))) < 3000


def test_a_trial_is_undone_except_in_writers(load):
    knobs, slotted, writer = load().Knobs(), Slotted(), Writer()
    state = ObjectState([Holder([knobs, slotted, writer])])
    knobs.gain = slotted.gain = 2
    writer.log(0.5)
    state.restore()
    assert (knobs.gain, slotted.gain, writer.lines) == (1, 1, 1)


def test_a_counter_in_a_nested_object_is_state_of_the_model(load):
    model = load().Net()
    before = describe_state(model)
    model(2)
    assert describe_state(model) == before
    model.knobs.gain += 1
    assert describe_state(model) != before


@pytest.mark.parametrize("base", [tuple, list, dict, set, deque])
def test_a_container_without_len_and_iter_is_walked(base):
    def refuse(self):
        raise NotImplementedError

    opaque = type("Opaque", (base,), {"__len__": refuse, "__iter__": refuse})({7: 7})
    assert 7 in describe_state(Holder(opaque))
    ObjectState([Holder(opaque)]).restore()
    assert carry(id, opaque, opaque) == {}


def test_a_value_that_is_set_again_reaches_the_worker_again():
    model, workers = Holder(0), Holder(0)
    watcher = AttributeWatcher(*rank(model))
    follower = AttributeFollower(*rank(workers))
    for _ in range(3):
        workers.part = 9
        with watcher.watch():
            model.part = 0
        follower.adopt(dict(watcher.changes))
        assert workers.part == 0


def test_a_counter_that_is_no_longer_sent_is_not_refused(caplog):
    model = Holder(0)
    watcher = AttributeWatcher(*rank(model))
    for _ in range(3):
        model.part = 0
        with watcher.watch():
            model.part += nn.Identity()(4)
    assert not caplog.text


GROWTH = {
    "numbers": (list, lambda part, epoch: part.append(epoch / 7)),
    "texts": (list, lambda part, epoch: part.append(f"epoch {epoch}],")),
    "pairs": (list, lambda part, epoch: part.append([epoch, "a"])),
    "dict": (dict, lambda part, epoch: part.update({f"epoch.{epoch}": "done"})),
    "dict of lists": (dict, lambda part, epoch: part.setdefault("loss", []).append(epoch)),
    "deque": (deque, lambda part, epoch: part.append(epoch)),
    "set": (set, lambda part, epoch: part.add(epoch)),
    "nested": (lambda: [[], []], lambda part, epoch: part[0].append(epoch)),
    "at the front": (list, lambda part, epoch: part.insert(0, epoch)),
}


@pytest.mark.parametrize("first", [250, 256, 1000])
@pytest.mark.parametrize("kind", GROWTH)
def test_a_container_may_grow(kind, first, caplog):
    create, add = GROWTH[kind]
    part, workers, resumed, plain = parts = [create() for _ in range(4)]
    for one in parts:
        for epoch in range(first):
            add(one, epoch)
    watcher = AttributeWatcher(*rank(Holder(part)))
    follower = AttributeFollower(*rank(Holder(workers)))
    received = Control()
    for epoch in range(first, first + 10):
        add(plain, epoch)
        with watcher.watch():
            add(part, epoch)
        message = Control(attributes=watcher.changes).encode(received)
        received = Control.decode(message, received)
        follower.adopt(received.attributes)
        assert workers == part == plain
    assert len(message) < 250 or kind in ("set", "nested", "at the front")
    AttributeWatcher(*rank(Holder(resumed))).restore(watcher.changes)
    assert resumed == plain
    assert (watcher.has_unsent_changes, caplog.text) == (False, "")


def test_an_early_item_of_a_grown_list_may_change():
    def change(part):
        part += [[0] for _ in range(300)]
        part[5][0] += 1

    workers = []
    carry(change, [], workers, times=3)
    assert workers == [[0]] * 5 + [[3]] + [[0]] * 894


def test_a_dict_with_objects_that_grows_long_is_not_refused(caplog):
    part = {"object": object(), **{str(number): 0 for number in range(250)}}
    carry(lambda part: part.update({str(len(part)): 1}), part, dict(part), times=10)
    assert not caplog.text
