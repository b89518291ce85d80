"""The loops in C give the same results as torch's calls, which the tests of algorithms and codecs check."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence

import pytest
import torch
from torch import Tensor

from nnlo.algos.easgd import Easgd, EasgdOptions
from nnlo.algos.gem import Gem, GemOptions
from nnlo.algos.vote import BinnedVote, BinnedVoteOptions
from nnlo.algos.voting import rounded_mean
from nnlo.comm.shm.group import sum_into
from nnlo.compress.levels import LevelSettings, PackedLevels
from nnlo.optim import OptimizerSpec
from nnlo.optim.clip import Clip
from nnlo.tensors import fused
from nnlo.tensors.ops import divide_by_samples, multiply_by_samples, write_weighted_mean
from tests.support.codecs import layout_of
from tests.support.compiler import has_compiler

#: Whole vectors of the processor and of a block, and some elements more.
SIZES = (1, 8, 31, 1024, 3 * 1024 + 13)

pytestmark = pytest.mark.skipif(not fused.is_supported(), reason="there are no loops for this processor")


@pytest.fixture(autouse=True)
def seed() -> None:
    torch.manual_seed(1)


def both(monkeypatch: pytest.MonkeyPatch, act: Callable[[], Sequence[Tensor]]) -> None:
    """`act` finds the same numbers with and without the loops, and does use them."""
    calls, run = [], fused.LIBRARY
    assert run is not None or not has_compiler(), "the loops were not compiled: see pip's output"
    state, found = torch.get_rng_state(), []
    for library in (run, None):
        monkeypatch.setattr(fused, "LIBRARY", library and Listening(library, calls))
        torch.set_rng_state(state)
        found.append(act())
    assert calls or run is None
    for one, other in zip(*found, strict=True):
        assert torch.equal(one, other)


class Listening:
    """The library, noting which of its loops are called."""

    def __init__(self, library: object, calls: list[str]) -> None:
        self._library, self._calls = library, calls

    def __getattr__(self, name: str) -> object:
        self._calls.append(name)
        return getattr(self._library, name)


def wide(n: int) -> Tensor:
    """Numbers of all sizes, denormal ones and zeros among them."""
    numbers = torch.randn(n) * torch.logspace(-45, 3, n)
    numbers[::5] = 0
    return numbers


@pytest.mark.parametrize("n", SIZES)
@pytest.mark.parametrize("variant", ["paper", "code"])
def test_gem(n: int, variant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def act() -> Sequence[Tensor]:
        x, update = torch.randn(n), wide(n)
        state = {"update": update, "stale": x.clone(), "momentum": wide(n), "batches": 1, "factor": 0.7}
        for _ in range(3):
            Gem(GemOptions(gem_variant=variant)).receive(x, x + wide(n), state)
        return x, update, state["momentum"], state["stale"]

    both(monkeypatch, act)


@pytest.mark.parametrize("variant", ["paper", "code"])
def test_a_worker_of_gem_meets_the_centre_as_if_it_pulled_and_then_pushed(
    variant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def act() -> Sequence[Tensor]:
        x, w, gem = torch.randn(1037), torch.randn(1037), Gem(GemOptions(gem_variant=variant))
        state = {"update": wide(1037), "stale": x.clone(), "momentum": wide(1037), "batches": 1, "factor": 0.7}
        pulling, other = x.clone(), copy.deepcopy(state)
        gem.receive(pulling, w, other)
        pushed = w + gem.send(pulling, other)
        gem.meet(x, w, state)
        assert torch.equal(w, pushed) and torch.equal(x, pulling)
        assert all(torch.equal(state[name], other[name]) for name in ("stale", "momentum"))
        return w, x

    both(monkeypatch, act)


@pytest.mark.parametrize("n", SIZES)
@pytest.mark.parametrize("alpha", [0.0, 0.1, 0.45, 0.5, 0.9, 1.0])
def test_a_worker_of_easgd_meets_the_centre(n: int, alpha: float, monkeypatch: pytest.MonkeyPatch) -> None:
    def act() -> Sequence[Tensor]:
        x, w = torch.randn(n), torch.randn(n) + wide(n)
        Easgd(EasgdOptions()).meet(x, w, {"alpha": alpha})
        return x, w

    both(monkeypatch, act)


def test_without_gradients_momentum_and_bounds_decay_through_subnormal_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    def act() -> Sequence[Tensor]:
        x, none, levels = torch.randn(1037), torch.zeros(1037), torch.ones(1037, dtype=torch.int8)
        state = {"update": none, "stale": x.clone(), "momentum": wide(1037), "batches": 1, "factor": 1.0}
        bounds = {"upper": wide(1037).abs(), "lower": -wide(1037).abs()}
        for _ in range(20):
            Gem(GemOptions()).receive(x, x + wide(1037), state)
            BinnedVote(BinnedVoteOptions()).vote(none, levels, bounds)
        return x, none, levels, state["momentum"], *bounds.values()

    both(monkeypatch, act)


def test_gem_passes_on_what_is_not_a_number(monkeypatch: pytest.MonkeyPatch) -> None:
    def act() -> Sequence[Tensor]:
        x, centre, momentum = torch.zeros(9), torch.zeros(9), torch.zeros(9)
        centre[1], momentum[2], momentum[3] = torch.nan, torch.nan, torch.inf
        update = torch.full((9,), -3e38)
        state = {"update": update, "stale": x.clone(), "momentum": momentum, "batches": 1, "factor": 1.0}
        Gem(GemOptions(gem_lr=1.0)).receive(x, centre, state)
        assert update.isnan().tolist() == [False, True, True, *[False] * 6] and x[3] == 0
        return [found.nan_to_num(7.0) for found in (x, update, momentum)]

    both(monkeypatch, act)


@pytest.mark.parametrize("n", SIZES)
def test_bins(n: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def act() -> Sequence[Tensor]:
        bounds, found = {"upper": torch.zeros(n), "lower": torch.zeros(n)}, torch.empty(4, n, dtype=torch.int8)
        for turn, levels in enumerate(found):
            BinnedVote(BinnedVoteOptions()).vote(wide(n).roll(turn), levels, bounds)
        return found, *bounds.values()

    both(monkeypatch, act)


@pytest.mark.parametrize("n", SIZES)
@pytest.mark.parametrize("zeros", [False, True])
@pytest.mark.parametrize("most", [1, 2, 4, 8, 100, 127])
def test_levels(n: int, zeros: bool, most: int, monkeypatch: pytest.MonkeyPatch) -> None:
    levels = torch.randint(-most, most + 1, (n,), dtype=torch.int8)
    levels[levels == 0] = 0 if zeros else most

    def act() -> Sequence[Tensor]:
        codec = PackedLevels(LevelSettings(most=most, zeros=zeros), layout_of([(n,)], torch.float32))
        memory, out, small = torch.zeros(codec.nbytes, dtype=torch.uint8), torch.empty(n), codec.room()
        codec.encode(levels, memory, {})
        codec.decode(memory, out)
        codec.decode(memory, small)
        assert torch.equal(out, levels.float()) and torch.equal(small, levels)
        return memory, out

    both(monkeypatch, act)


@pytest.mark.parametrize("n", SIZES)
@pytest.mark.parametrize("count", [1, 2, 7, 22, 23, 200])
def test_counts(n: int, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def act() -> Sequence[Tensor]:
        votes = [torch.randint(-127, 128, (n,), dtype=torch.int8) for _ in range(count)]
        return [rounded_mean(votes, 127, count, torch.empty(n, dtype=torch.int8))]

    both(monkeypatch, act)


@pytest.mark.parametrize("n", SIZES)
@pytest.mark.parametrize("samples", [(100,), (100, 37), (0, 3, 100, 100)])
def test_means(n: int, samples: Sequence[int], monkeypatch: pytest.MonkeyPatch) -> None:
    """They are those of `multiply_by_samples` and `divide_by_samples`, too."""

    def act() -> Sequence[Tensor]:
        vectors, copy = [wide(n) for _ in samples], torch.empty(n)
        parts = [
            multiply_by_samples(vector.clone(), count) for vector, count in zip(vectors, samples, strict=True) if count
        ]
        expected = divide_by_samples(sum_into(torch.empty(n), parts), sum(samples))
        write_weighted_mean(vectors, samples, vectors[-1], copy)
        assert torch.equal(copy, expected)
        return vectors[-1], copy

    both(monkeypatch, act)


@pytest.mark.parametrize("n", SIZES)
def test_steps_with_small_integers(n: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def act() -> Sequence[Tensor]:
        x, votes = torch.randn(n), torch.randint(-127, 128, (30, n), dtype=torch.int8)
        expected, spec = x.clone(), OptimizerSpec.of("sgd", {"lr": 0.3})
        optimizer, plain = spec.build(x), spec.build(x)
        for vote in votes:
            plain.step(expected, vote.float())
            if not optimizer.descend(x, vote):
                optimizer.step(x, vote.float())
        assert torch.equal(x, expected)
        return [x]

    both(monkeypatch, act)


@pytest.mark.parametrize(
    "spec",
    [
        OptimizerSpec.of("sgd", {"momentum": 0.5}),
        OptimizerSpec.of("sgd", {"weight_decay": 0.5}),
        OptimizerSpec.of("adam", {}),
        OptimizerSpec.of("sgd", {}, fused=False),
        OptimizerSpec.of("sgd", {}, clip=Clip(norm=1.0)),
    ],
    ids=str,
)
def test_only_plain_steps_take_small_integers(spec: OptimizerSpec) -> None:
    x = torch.ones(8)
    optimizer = spec.build(x)
    optimizer.step(x, torch.ones(8))
    before = x.clone()
    assert not optimizer.descend(x, torch.ones(8, dtype=torch.int8)) and torch.equal(x, before)


@pytest.mark.parametrize("voters", range(1, 25))
def test_every_sum_is_divided_exactly(voters: int) -> None:
    sums = torch.arange(-127 * voters, 127 * voters + 1)
    rest, votes = sums.clone(), []
    for _ in range(voters):
        votes.append(rest.clamp(-127, 127).to(torch.int8))
        rest -= votes[-1]
    expected = (sums.abs() + voters - 1) // voters * sums.sign()
    assert torch.equal(rounded_mean(votes, 127, voters, torch.empty(len(sums), dtype=torch.int8)).long(), expected)
