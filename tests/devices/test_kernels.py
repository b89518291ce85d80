"""Codecs, optimizers and algorithms give on a device what they give on the CPU, and nothing crosses in a step."""

import math
from contextlib import contextmanager

import pytest
import torch
from torch import nn

from nnlo.algos import MODES, InitContext, Pattern, Update, UpdateInfo, Value
from nnlo.compress import Compressor
from nnlo.compress.levels import LevelSettings, PackedLevels
from nnlo.compress.packing import pack, packed_bytes, unpack
from nnlo.optim import OptimizerSpec
from nnlo.optim.clip import Clip
from nnlo.optim.groups import OptimizedModel
from nnlo.storage.serialize import deserialize, serialize
from nnlo.tensors.flat import Layout
from nnlo.tensors.missing import mark_missing
from nnlo.tensors.ops import draw_uniform, flag_finite
from tests.support.codecs import codec_of

CPU = torch.device("cpu")
MODULE = nn.Sequential(nn.Linear(7, 5), nn.Linear(5, 3))
LAYOUT = Layout.of(MODULE)


def vectors(number, device):
    return list(torch.randn(number, LAYOUT.numel, generator=torch.Generator().manual_seed(1)).to(device))


def through_a_file(state):
    return deserialize(serialize(state), "a test")


def assert_same(there, here):
    """The stand-in has the CPU's kernels."""
    exact = {"rtol": 0, "atol": 0} if there.device.type == "standin" else {}
    torch.testing.assert_close(there.cpu(), here, **exact)


@contextmanager
def nothing_crosses(device):
    if device.type != "standin":
        yield
        return
    from tests.support.standin import COUNT

    COUNT.clear()
    yield
    assert not +COUNT


def test_packed_bytes_are_those_of_the_cpu(device):
    for bits in range(1, 18):
        codes = torch.randint(1 << bits, (21,), dtype=torch.int32)
        memory = torch.zeros(packed_bytes(21, bits), dtype=torch.uint8)
        codes_there, memory_there, out = codes.to(device), memory.to(device), torch.empty(21, device=device)
        pack(codes, bits, memory)
        with nothing_crosses(device):
            pack(codes_there, bits, memory_there)
            unpack(memory_there, bits, out)
        assert torch.equal(memory_there.cpu(), memory)
        assert torch.equal(out.cpu(), codes.float())


@pytest.mark.parametrize(("most", "zeros"), [(1, False), (1, True), (4, True), (128, False), (2**15, True)])
def test_levels_come_back(device, most, zeros):
    codec = PackedLevels(LevelSettings(most=most, zeros=zeros), LAYOUT)
    levels = torch.tensor([-most, most, 1, -1, 0 if zeros else 1]).repeat(12)[: LAYOUT.numel].float()
    memory = torch.zeros(codec.nbytes, dtype=torch.uint8, device=device)
    codec.encode(levels.to(device), memory, {})
    for out in (codec.room(device), codec.room(), torch.empty_like(levels, device=device)):
        codec.decode(memory.to(out.device), out)
        assert torch.equal(out.cpu().float(), levels)


@pytest.mark.parametrize("text", ["fp16", "bf16", "sign", "bins:bits=1", "bins:bits=11", "topk:ratio=0.2", "powersgd"])
def test_error_feedback_is_the_cpus_and_survives_a_bad_vector(device, text):
    here, there = (Compressor(codec_of(text, LAYOUT), True, 5, device=where) for where in (CPU, device))
    memory = torch.zeros(here.codec.nbytes, dtype=torch.uint8)
    memory_there = memory.to(device)
    for index, vector in enumerate(vectors(3, CPU)):
        vector = vector.round() if index == 0 else vector  # equal magnitudes
        good, bad = vector.to(device), (vector / 0).to(device)
        here.encode(vector, memory)
        there.state = through_a_file(there.state)
        if text != "powersgd":  # is only summed in transit
            assert not there.encode_if(flag_finite(bad), bad, memory_there)
        with nothing_crosses(CPU if text == "powersgd" else device):
            is_sent = there.encode_if(flag_finite(good), good, memory_there)
        assert is_sent
        assert_same(there.sent, here.sent)
        assert_same(there.state["residual"], here.state["residual"])


def test_a_residual_that_overflows_is_dropped(device):
    compressor = Compressor(codec_of("topk", LAYOUT), True, 5, device=device)
    huge = torch.full((LAYOUT.numel,), 3e38, device=device)
    memory = torch.zeros(compressor.codec.nbytes, dtype=torch.uint8, device=device)
    assert [bool(compressor.encode_if(flag_finite(huge), huge, memory)) for _ in range(2)] == [True, False]
    assert not compressor.state["residual"].any()


def test_qsgd_is_unbiased_and_resumes(device):
    compressor = Compressor(codec_of("qsgd:levels=3", LAYOUT), False, 5, device=device)
    (vector,) = vectors(1, device)
    memory = torch.zeros(compressor.codec.nbytes, dtype=torch.uint8, device=device)
    decoded = torch.empty(40, LAYOUT.numel)
    for out in decoded:
        saved = through_a_file(compressor.state)
        with nothing_crosses(device):
            compressor.encode_if(flag_finite(vector), vector, memory)
        compressor.codec.decode(memory.cpu(), out)
    errors = decoded - vector.cpu()
    assert errors.mean(0).norm() < 1.5 * errors.norm(dim=1).mean() / math.sqrt(len(decoded))
    again = Compressor(compressor.codec, False, 0, device=device)
    again.state = saved
    last = memory.cpu()
    again.encode(vector, memory)
    assert torch.equal(memory.cpu(), last)


def test_draws_are_uniform_and_independent(device):
    like = torch.empty(40_000, device=device)
    first, second = (draw_uniform((3, step), like).cpu() for step in (0, 1))
    assert (first.histc(10, 0, 1) - 4000).abs().max() < 240
    correlations = torch.stack([first, second, first.roll(1), first.roll(256)]).corrcoef() - torch.eye(4)
    assert correlations.abs().max() < 0.02


OPTIMIZERS = [
    ("momentum", {}), ("adamw", {}), ("rmsprop", {}), ("adagrad", {}), ("adadelta", {}), ("nadam", {}), ("adamax", {}),
]  # fmt: skip


@pytest.mark.parametrize(("name", "settings"), [*OPTIMIZERS, ("momentum", {"dampening": 0.5})])
def test_optimizers_skip_what_the_log_names_and_resume(device, name, settings):
    spec = OptimizerSpec.of(name, {"weight_decay": 0.1, **settings}, clip=Clip(norm=1.0, value=0.5))
    results = []
    for where in (device, CPU):
        groups = OptimizedModel((), MODULE, LAYOUT)
        groups.missing.is_complete = True
        x, *gradients = vectors(6, where)
        optimizer = spec.build(x, groups)
        for step, gradient in enumerate(gradients):
            if step == 3:
                saved = through_a_file(optimizer.state_dict())
                optimizer = spec.build(x, groups)
                optimizer.load_state_dict(saved)
            missing = LAYOUT.parameters[1:2] if step in (2, 3) else ()
            for slot in missing:
                mark_missing(slot.view(gradient))
            groups.missing.note(slot.offset for slot in missing)
            with nothing_crosses(where if step in (1, 2, 4) and not settings else CPU):
                optimizer.step(x, gradient)
        results.append(x)
    assert_same(*results)


def test_a_mean_is_read_only_where_this_rank_had_no_gradient(device, count):
    groups = OptimizedModel((), MODULE, LAYOUT)
    x, gradient = vectors(2, device)
    optimizer = OptimizerSpec.of("sgd", {"weight_decay": 0.1}).build(x, groups)
    first, second, *_ = LAYOUT.parameters
    before = x.cpu()
    mark_missing(first.view(gradient))
    groups.missing.note([first.offset, second.offset])
    count.clear()
    optimizer.step(x, gradient)
    assert +count == {"blocking": 1, "to host": 2}
    groups.missing.note([])
    groups.missing.void()
    optimizer.step(x, gradient)
    assert (x.cpu() != before).tolist() == [False] * first.size + [True] * (LAYOUT.numel - first.size)


class Pair:
    """Two workers of a mode, and its master."""

    def __init__(self, mode, options, device):
        self.algorithm = algorithm = MODES[mode].build(MODES[mode].options(**options))
        self.w, *self.gradients = vectors(7, device)
        self.groups = [OptimizedModel((), MODULE, LAYOUT, algorithm.keeps_missing) for _ in range(3)]
        spec = OptimizerSpec.of("momentum", {})
        places = [InitContext(index, 2, LAYOUT, 0, spec, self.groups[index], 1) for index in range(3)]
        self.workers = []
        for place in places[1:]:
            x, update = self.w.clone(), self.w.new_zeros(getattr(algorithm, "vectors", 1) * LAYOUT.numel)
            self.workers.append((x, update, algorithm.init(x, update, place)))
            algorithm.start(x, self.w, self.workers[-1][2])
        self.master = algorithm.init_master(self.w, places[0]) if algorithm.pattern is Pattern.SERVER else None

    def send(self, index, gradient):
        algorithm = self.algorithm
        x, update, state = self.workers[index]
        for _ in range(algorithm.sync_every):
            algorithm.probe(x, state)
            self.groups[index + 1].missing.note([])
            algorithm.local(x, update.copy_(gradient) if algorithm.gradient_is_update else gradient.clone(), 4, state)
        if getattr(algorithm, "pull_first", False):
            algorithm.receive(x, self.w, state)
        return algorithm.send(x, state).clone()

    def run_round(self):
        algorithm = self.algorithm
        sent = [self.send(index, self.gradients.pop()) for index in range(2)]
        if algorithm.pattern is Pattern.GOSSIP:
            values = [Value(0.5, vector.view(-1, LAYOUT.numel)) for vector in sent]
            for index, (x, _, state) in enumerate(self.workers):
                algorithm.mix(x, values, index, state)
            return
        infos = [UpdateInfo(index + 1, 0, 0, 4) for index in range(2)]
        state = self.master if self.master is not None else self.workers[0][2]
        merged = algorithm.merge(list(map(Update, sent, infos)), self.w, state)
        if self.master is not None:
            self.groups[0].missing.note([])
            merged = algorithm.step(self.w, merged, infos, state)
        for x, _, state in self.workers:
            if not getattr(algorithm, "pull_first", False):
                (algorithm.apply if self.master is None else algorithm.receive)(x, merged.clone(), state)


CASES = [
    *((mode, {}) for mode in MODES),
    ("downpour", {"sync_every": 2, "local_lr": 0.1, "aggregate": 3}),
    ("easgd", {"elastic_momentum": 0.9, "elastic_order": "before"}),
    ("gem", {"gem_clip": 0.0}),
    ("local", {"outer_momentum": 0.9, "worker_optimizer": "adam"}),
    ("sign", {"zero": "plus", "vote_momentum": 0.9, "exchange": "collective"}),
    ("vote", {"binning": "exp", "count_usages": True}),
    ("next", {"next_steps": 2, "next_l1": 0.1}),
]


@pytest.mark.parametrize(("mode", "options"), CASES)
def test_algorithms_step_as_on_the_cpu(device, mode, options):
    there, here = Pair(mode, options, device), Pair(mode, options, CPU)
    for _ in range(3):
        here.run_round()
        with nothing_crosses(device):
            there.run_round()
    assert_same(there.w, here.w)
    for (x, _, state), (expected, _, expected_state) in zip(there.workers, here.workers, strict=True):
        assert_same(x, expected)
        assert there.algorithm.report(there.master or state) == here.algorithm.report(here.master or expected_state)


@pytest.mark.parametrize(("mode", "options"), [("sign", {"vote_momentum": 0.9}), ("vote", {"rand_zero": True})])
def test_a_bad_gradient_leaves_no_trace_in_votes(device, mode, options):
    disturbed, calm = Pair(mode, options, device), Pair(mode, options, device)
    first, second = (vector.round() for vector in vectors(2, device))
    for pair in (disturbed, calm):
        pair.send(0, first)
    with nothing_crosses(device):
        is_finite = flag_finite(disturbed.send(0, second / 0))
    assert not is_finite
    levels = calm.send(0, second)
    assert torch.equal(disturbed.send(0, second), levels)
    assert levels.all() or mode == "sign"
