"""Buffers, frozen parameters and parameters of any type end as in a plain torch loop."""

import copy
import logging

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy

from nnlo import Algo, MPIManager, fit
from nnlo.comm.costs import Host
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, OptionsError
from nnlo.model import load_weights
from nnlo.model.inspect.state import SavedState, find_state_changes, preserve_state
from nnlo.tensors.flat import Layout
from tests.support.jobs import Batches, Built, cut, labelled

X, Y = labelled(48)
BATCHES = cut(X, Y, [8] * 6)
RATE = 0.1


class Base(nn.Module):
    def __init__(self):
        super().__init__()
        self.head = nn.Linear(8, 4)
        self.build()


class Constants(Base):
    def build(self):
        self.base = nn.Linear(8, 8).requires_grad_(False)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(8))
        self.register_buffer("edges", torch.eye(8).roll(1, 0).to_sparse())
        self.register_buffer("phase", torch.randn(8, dtype=torch.complex128))

    def forward(self, x):
        mixed = torch.sparse.mm(self.edges, self.base(x).T).T @ self.mask.softmax(1)
        return self.head(mixed * self.phase.abs().float())


class Statistics(Base):
    """Holds what cannot be averaged: another type, inf, and a pointer that wraps around."""

    def build(self):
        self.register_buffer("total", torch.zeros(8, dtype=torch.float64))
        self.register_buffer("lowest", torch.full((9,), torch.inf))
        self.register_buffer("pointer", torch.zeros((), dtype=torch.int64))

    def forward(self, x):
        if self.training:
            self.total += x.sum(0)
            self.lowest[:8] = torch.minimum(self.lowest[:8], x.amin(0))
            self.pointer = (self.pointer + 1) % 5
        return self.head(x)


class Teacher(Base):
    def build(self):
        self.teacher = copy.deepcopy(self.head).requires_grad_(False)

    def forward(self, x):
        if self.training:
            self.teacher.weight.data.lerp_(self.head.weight.data, 0.5)
            self.teacher.bias.data = 0.5 * self.teacher.bias.data + 0.5 * self.head.bias.data
        return self.head(x) + self.teacher(x)


class Target(Teacher):
    """Changes only in every fifth pass, which it counts."""

    passes = 0

    def forward(self, x):
        if self.training:
            self.passes += 1
            if self.passes % 5 == 0:
                self.teacher.load_state_dict(self.head.state_dict())
        return self.head(x) + self.teacher(x)


class Late(Teacher):
    """Changes only for one sample, which is not in the first batch."""

    def forward(self, x):
        if self.training and (x == torch.from_numpy(X[20])).all(1).any():
            self.teacher.weight.data.mul_(0.5)
        return self.head(x) + self.teacher(x)


class Declared(Late):
    changing_state = ("teacher",)


class Growing(Base):
    def build(self):
        self.register_buffer("seen", torch.zeros(1, 8))

    def forward(self, x):
        if self.training:
            self.seen = torch.cat([self.seen, x[:1]])
        return self.head(x - self.seen.mean(0))


class Mixed(Base):
    def build(self):
        self.scale = nn.Parameter(torch.ones(4, dtype=torch.float64))
        self.filter = nn.Parameter(torch.randn(8, dtype=torch.complex64))

    def forward(self, x):
        return self.head((torch.fft.fft(x) * self.filter).real / 4) * self.scale


class MaxNorm(Base):
    def build(self):
        self.embedding = nn.Embedding(64, 8, max_norm=1.0)

    def forward(self, x):
        return self.head(x + self.embedding((x[:, 0] * 20).long() % 64))


class Clipped(Base):
    """Its limit has no effect on the first weights."""

    def build(self):
        self.head.bias.data.zero_()

    def forward(self, x):
        self.head.bias.data.clamp_(-0.01, 0.01)
        return self.head(x)


class Renormed(Base):
    def build(self):
        self.head.bias.data.zero_()

    def forward(self, x):
        self.head.weight.data = torch.renorm(self.head.weight.data, 2, 0, 0.5)
        return self.head(x)


class Lazy(Base):
    def build(self):
        self.first = nn.Sequential(nn.LazyLinear(8), nn.LazyBatchNorm1d())

    def forward(self, x):
        return self.head(self.first(x))


KINDS = [Constants, Statistics, Teacher, Target, Late, Declared, Growing, Mixed, MaxNorm, Clipped, Renormed, Lazy]
MODES = [
    {},
    {"synchronous": True},
    {"mode": "allreduce"},
    {"mode": "local"},
    {"mode": "easgd"},
    {"mode": "dsgd"},
]


def make(kind):
    torch.manual_seed(5)
    return kind()


def plain_loop(kind, batches=BATCHES):
    module = make(kind)
    optimizer = torch.optim.SGD(module.parameters(), lr=RATE)
    for x, y in batches * 2:
        optimizer.zero_grad()
        cross_entropy(module(torch.from_numpy(x)), torch.from_numpy(y)).backward()
        optimizer.step()
    return module


def train(build, world=None, options=None, epochs=2, data=None, **keywords):
    options = options or {}
    has_own_rate = options.get("mode") in ("local", "easgd", "gem")
    algo = Algo(**options) if has_own_rate else Algo("sgd", lr=RATE, **options)
    keywords = {"output": None, **keywords}
    builder = Built(lambda: make(build))
    manager = MPIManager(world, data or Batches(BATCHES), algo, builder, epochs, [], [], **keywords)
    manager.train()
    return manager


def assert_same_state(ours, theirs, tolerance=1e-5):
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), atol=tolerance, rtol=0)


@pytest.mark.sampled(11)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("options", [{}, {"mode": "allreduce"}], ids=str)
def test_one_worker_trains_as_a_plain_loop(kind, options):
    assert_same_state(train(kind, VirtualWorld(2), options).model, plain_loop(kind))


@pytest.mark.sampled(8)
@pytest.mark.parametrize("kind", [Constants, Teacher, Target, Mixed, MaxNorm, Clipped])
@pytest.mark.parametrize(("options", "direct"), [(MODES[1], False), (MODES[1], True), (MODES[2], False)], ids=str)
def test_two_synchronous_workers_train_as_a_plain_loop(kind, options, direct):
    world = VirtualWorld(3, hosts=[Host((0, 1, 2))], direct=direct)
    assert_same_state(train(kind, world, options).model, plain_loop(kind, cut(X, Y, [16] * 3)))


class Everything(nn.Module):
    def __init__(self):
        super().__init__()
        self.parts = nn.ModuleList(kind() for kind in KINDS)

    def forward(self, x):
        return sum(part(x) for part in self.parts) / 4


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [*MODES, {"pipeline": True}, {"hogwild": True}], ids=str)
def test_every_pattern_keeps_what_forward_changes(options):
    world = VirtualWorld(3, hosts=[Host((0, 1, 2))], direct="hogwild" in options)
    parts = dict(zip(KINDS, train(Everything, world, options).model.parts, strict=True))
    initial = dict(zip(KINDS, make(Everything).parts, strict=True))
    assert_same_state(parts[Constants].base, initial[Constants].base, 0)
    assert not torch.equal(parts[Teacher].teacher.weight, initial[Teacher].teacher.weight)
    assert not torch.equal(parts[Mixed].filter, initial[Mixed].filter)
    assert parts[Statistics].lowest.isfinite().tolist() == [True] * 8 + [False]
    assert len(parts[Growing].seen) > 2
    assert parts[MaxNorm].embedding.weight.norm() < initial[MaxNorm].embedding.weight.norm() - 0.5


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", MODES[1:3], ids=str)
def test_resuming_gives_the_same_bits(options, tmp_path):
    kinds = [kind for kind in KINDS if kind is not Target]  # a plain counter is in no checkpoint

    def build():
        model = Everything()
        model.parts = nn.ModuleList(kind() for kind in kinds)
        return model

    train(build, VirtualWorld(3), options, 1, checkpoint=tmp_path)
    resumed = train(build, VirtualWorld(3), options, checkpoint=tmp_path, restore="auto")
    assert resumed.restored
    assert_same_state(resumed.model, train(build, VirtualWorld(3), options).model, 0)


class Normalised(Base):
    def build(self):
        self.norm = nn.BatchNorm1d(8)
        self.register_buffer("scale", torch.arange(8.0))

    def forward(self, x):
        return self.head(self.norm(x * self.scale))


def test_a_parameter_that_forward_creates_is_refused():
    class Replacing(Clipped):
        def forward(self, x):
            self.head.bias = nn.Parameter(self.head.bias.clamp(-1, 1))
            return self.head(x)

    with pytest.raises(OptionsError, match=r"creates parameter 'head\.bias'"):
        train(Replacing)


def test_only_the_passes_of_training_are_counted():
    class Counting(Base):
        def build(self):
            self.register_buffer("passes", torch.zeros(()))

        def forward(self, x):
            self.passes += 1
            return self.head(x)

    manager = MPIManager(
        None, Batches(BATCHES), Algo("sgd"), Built(Counting), 1, [], ["all"], val_data=Batches(BATCHES[:1]), output=None
    )
    manager.train()
    assert manager.model.passes == len(BATCHES)


def lay_out(module):
    with SavedState(module) as state:
        return Layout.of(module, find_state_changes(state, lambda: module(torch.from_numpy(X[:4]))))


def test_what_never_changes_is_not_sent():
    layout = lay_out(Constants())
    assert ([slot.name for slot in layout.parameters], layout.buffers, layout.counters) == (
        ["head.weight", "head.bias"],
        (),
        (),
    )


@pytest.mark.parametrize("kind", [Statistics, Teacher, Target, Growing, MaxNorm])
def test_probes_leave_no_trace(kind):
    module = make(kind)
    with preserve_state(module):
        for _ in range(5):
            module(torch.from_numpy(X))
    assert_same_state(module, make(kind), 0)
    assert getattr(module, "passes", 0) == 0


@pytest.mark.parametrize(("kind", "warns"), [(Late, True), (Declared, False)])
def test_a_change_that_was_not_foreseen_is_named(kind, warns, caplog):
    with caplog.at_level(logging.WARNING):
        train(kind)
    assert ("'teacher.weight' of the model has changed" in caplog.text) is warns


def test_submodules_in_eval_mode_get_no_warning(caplog):
    def build():
        model = Normalised()
        model.norm.eval()
        return model

    with caplog.at_level(logging.WARNING):
        train(build, VirtualWorld(3))
    assert "eval mode" not in caplog.text


@pytest.mark.parametrize(
    ("options", "flag"), [({"local_lr": 0.1, "sync_every": 2}, "--local-lr"), ({"mode": "gem"}, "this --mode")]
)
def test_changes_to_parameters_that_would_be_lost_are_refused(options, flag):
    with pytest.raises(OptionsError, match=rf"changes parameter 'embedding\.weight', which {flag} would lose"):
        train(MaxNorm, VirtualWorld(3), options)


@pytest.mark.parametrize("kind", [Constants, Mixed, Lazy])
def test_saved_weights_load(kind, tmp_path):
    manager = train(kind, output=tmp_path)
    for path in manager.files.weights:
        module = kind()
        load_weights(module, path)
        assert_same_state(module, manager.model, 0)


def test_trainable_only_files_load_onto_the_same_base_alone(tmp_path):
    manager = train(Constants, output=tmp_path, save_trainable_only=True)
    assert set(load_file(manager.files.weights.safetensors)) == {"head.weight", "head.bias"}
    assert set(torch.load(manager.files.weights.pt)) == {"head.weight", "head.bias"}
    for path in manager.files.weights:
        module = make(Constants)
        load_weights(module, path)
        assert_same_state(module, manager.model, 0)
        with pytest.raises(DataError, match="has only what was trained"):
            load_weights(Constants(), path)


def test_saved_names_are_those_without_compilation(tmp_path):
    def build():
        return torch.compile(Teacher(), backend="eager")

    manager = train(build, output=tmp_path)
    assert set(torch.load(manager.files.weights.pt)) == set(Teacher().state_dict())
    for path in manager.files.weights:
        compiled = build()
        load_weights(compiled, path)
        assert_same_state(compiled._orig_mod, plain_loop(Teacher))


class LateBank(nn.Linear):
    """Enlarges a buffer from its fourth batch on. The buffer behind it is a constant."""

    def __init__(self, rows, in_place):
        super().__init__(8, 4)
        self.register_buffer("bank", torch.zeros(rows, 2))
        self.register_buffer("other", torch.ones(4))
        self.in_place = in_place
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        if self.calls > 3 and self.in_place:
            self.bank.resize_(len(self.bank) + 1, 2)[-1] = 7
        elif self.calls > 3:
            self.bank = torch.cat([self.bank, torch.full((1, 2), 7.0)])
        return super().forward(x)


@pytest.mark.parametrize(("rows", "in_place"), [(4, True), (4, False), (0, True)])
def test_a_buffer_that_grows_late_never_overwrites_its_neighbour(rows, in_place):
    model = LateBank(rows, in_place)
    fit(model, (X, Y), batch=8, epochs=1, split_batches=True, verbose=False)
    assert model.other.tolist() == [1] * 4
    assert model.bank[rows:].tolist() == [[7, 7]] * 3


class GrowsInValidation(nn.Linear):
    """Keeps a running mean in training, and enlarges another buffer once validation sees that mean."""

    def __init__(self):
        super().__init__(8, 4)
        self.register_buffer("bank", torch.zeros(1))
        self.register_buffer("mean", torch.zeros(8))

    def forward(self, x):
        if self.training:
            self.bank += 1
            self.mean.lerp_(x.mean(0), 0.5)
        elif self.mean.any():
            self.bank.resize_(40).fill_(7)
        return super().forward(x)


@pytest.mark.parametrize("ranks", [2, 3])
def test_a_buffer_may_grow_in_validation(ranks):
    model = GrowsInValidation()
    options = {"batch": 8, "epochs": 2, "shuffle": False, "split_batches": True, "verbose": False}
    fit(model, (X, Y), val_data=(X, Y), comm=VirtualWorld(ranks), **options)
    expected = torch.zeros(8)
    for x in torch.as_tensor(X, dtype=torch.float32).split(8) * 2:
        expected.lerp_(x.mean(0), 0.5)
    torch.testing.assert_close(model.mean, expected)
