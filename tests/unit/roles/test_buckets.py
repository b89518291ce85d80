"""Parts of the gradient that start to be reduced while the backward pass runs: which, when, and in one order."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from nnlo.comm.base import BackgroundProgress
from nnlo.errors import TrainingError
from nnlo.model.backward.flat_grad import FlatGradients
from nnlo.model.backward.gradient_tracker import split_into_runs
from nnlo.roles.compute.buckets import Buckets, BucketSource
from nnlo.tensors.flat import FlatModel, Layout
from nnlo.tensors.missing import is_missing

FLOAT = 4


class Started:
    """A sum under way."""

    def __init__(self, part: Tensor) -> None:
        self.part = part
        self.was = part.clone()


class Background(BackgroundProgress):
    """Notes what a progress thread would be doing."""

    state = "off"

    @contextmanager
    def _enter(self, state: str) -> Iterator[None]:
        before, self.state = self.state, state
        try:
            yield
        finally:
            self.state = before

    def running(self, is_done):
        return self._enter("running")

    def paused(self):
        return self._enter("paused")


class Rank:
    """One worker: its module on a flat gradient, what it started, and a diary of that and of its own words."""

    def __init__(self, module: nn.Module, nbytes: int = 1) -> None:
        self.module, layout = module, Layout.of(module)
        self.gradient, self.buffers = torch.zeros(layout.numel), torch.zeros(1)
        FlatModel(module, layout, torch.zeros(layout.numel), self.buffers)
        self.gradients = FlatGradients(module, layout, self.gradient)
        self.diary: list[str] = []
        self.started: list[Started] = []
        self.names = {slot.offset: slot.name for slot in layout.parameters}
        self.background = Background()
        self.other = -0.0  # what the other workers add to each element
        link = SimpleNamespace(background=self.background, is_done=lambda: True)
        self.buckets = Buckets(BucketSource(self.gradients, lambda: self.buffers, nbytes), link, self.reduce)

    def reduce(self, part: Tensor) -> None:
        assert self.background.state != "running", "two threads would use the transport"
        assert part.data_ptr() >= self.gradient.data_ptr()
        self.diary.append(self.names[int(part.storage_offset())])
        self.started.append(Started(part))
        part.add_(self.other)

    def round(self, x: Tensor | None, loss: Callable[[Tensor], Tensor] = torch.sum) -> list[str]:
        """A gradient of these samples, of none if None; what was started, around the end of the backward pass."""
        self.diary, self.started = [], []
        if x is not None:
            self.buckets.begin(len(x))
            self.gradients.begin()
            self.gradients.backward(loss(self.module(x)))
            self.gradients.end()
        self.diary.append("|")
        self.is_finite = self.buckets.finish(0 if x is None else len(x))
        return self.diary


def chain() -> nn.Sequential:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 2), nn.Linear(2, 1))


X = torch.arange(6.0).view(2, 3)
LAST_FIRST = ["2.bias", "2.weight", "1.bias", "1.weight", "0.bias", "0.weight"]


def test_the_first_round_is_watched_and_then_buckets_start_during_the_backward_pass() -> None:
    rank = Rank(chain())
    assert rank.round(X) == ["|", *LAST_FIRST]
    for _ in range(2):
        assert rank.round(X) == [*LAST_FIRST, "|"]


def test_buckets_are_whole_when_they_start_and_weighed_by_the_samples() -> None:
    rank, module = Rank(chain()), chain()
    rank.round(X)
    with torch.no_grad():
        for mine, theirs in zip(rank.module.parameters(), module.parameters(), strict=True):
            assert torch.equal(mine, theirs)
    rank.round(X)
    torch.sum(module(X)).backward()  # type: ignore[no-untyped-call]
    wanted = [2 * parameter.grad.flatten() for parameter in module.parameters() if parameter.grad is not None]
    assert all(torch.equal(source.was, g) for source, g in zip(rank.started, reversed(wanted), strict=True))
    assert torch.equal(rank.gradient, torch.cat(wanted))


def summed(ranks: list[Rank]) -> None:
    """What the sums leave on every rank; they have to match, part by part."""
    for parts in zip(*(rank.started for rank in ranks), strict=True):
        assert len({part.part.storage_offset() for part in parts}) == 1
        total = torch.stack([part.part for part in parts]).sum(0)
        for part in parts:
            part.part.copy_(total)


def test_a_worker_without_a_batch_takes_part_with_zeros_in_the_same_order() -> None:
    ranks = [Rank(chain(), 30) for _ in range(3)]
    for rank in ranks:
        rank.round(X)
    alone = ranks[0].gradient.clone()
    early, idle, late = ranks[0].round(X), ranks[1].round(None), ranks[2].round(X[:1])
    assert early[-1] == "|" and idle[0] == "|" and late[-1] == "|"
    assert [name for name in idle if name != "|"] == early[:-1]
    before = ranks[2].gradient.clone()
    assert not ranks[1].gradient.any()
    summed(ranks)
    assert all(torch.equal(rank.gradient, alone + before) for rank in ranks)


def test_what_a_worker_without_a_batch_had_in_its_gradient_is_dropped() -> None:
    rank = Rank(chain())
    rank.gradient.fill_(torch.nan)
    rank.buckets.finish(0)
    assert not rank.gradient.any()


def test_a_first_round_without_a_batch_is_not_the_one_that_is_watched() -> None:
    rank = Rank(chain())
    rank.round(None)
    assert rank.round(X)[0] == "|"
    assert rank.round(X)[-1] == "|"


class Some(nn.Module):
    """The middle layer is not used unless it is asked for."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.middle, self.last = nn.Linear(3, 2), nn.Linear(2, 2), nn.Linear(2, 1)
        self.skips = True

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x)
        return self.last(x if self.skips else self.middle(x))  # type: ignore[no-any-return]


def test_parameters_without_a_gradient_hold_up_no_bucket() -> None:
    module = Some()
    rank = Rank(module)
    rank.round(X)
    names = ["last.bias", "last.weight", "middle.bias", "middle.weight", "first.bias", "first.weight"]
    rank.other = 5.0
    for module.skips in (True, False, True):
        assert rank.round(X) == [*names, "|"]
        assert [is_missing(sent.was) for sent in rank.started] == [module.skips and "middle" in name for name in names]
        assert all(torch.equal(sent.part, sent.was + 5) for sent in rank.started)  # no late mark replaces a sum
        assert len(rank.gradients.missing) == 2 * module.skips


def test_parameters_that_a_checkpoint_hides_are_not_taken_for_unused() -> None:
    class Hiding(Some):
        def forward(self, x: Tensor) -> Tensor:
            return checkpoint(self.last, self.first(x), use_reentrant=True)

    rank = Rank(Hiding())
    rank.round(X)
    expected = rank.gradient.clone()
    assert rank.round(X)[:3] == ["last.bias", "last.weight", "|"]
    assert torch.equal(rank.gradient, expected)


class Backwards(nn.Module):
    """Its last layer by name is the first that is used."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = nn.Linear(2, 1, bias=False), nn.Linear(3, 2, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.a(self.b(x))  # type: ignore[no-any-return]


def test_the_order_of_the_buckets_does_not_depend_on_that_of_the_gradients() -> None:
    rank = Rank(Backwards())
    rank.round(X)
    assert rank.round(X) == ["b.weight", "a.weight", "|"]


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.decoder = nn.Linear(3, 3), nn.Linear(3, 3)
        self.decoder.weight = self.encoder.weight

    def forward(self, x: Tensor) -> Tensor:
        return self.decoder(self.encoder(x))  # type: ignore[no-any-return]


def test_tied_parameters_are_one() -> None:
    rank = Rank(Tied())
    rank.round(X)
    assert rank.round(X) == ["decoder.bias", "encoder.bias", "encoder.weight", "|"]


def test_frozen_parameters_are_left_out() -> None:
    module = chain()
    module[1].requires_grad_(False)
    rank = Rank(module)
    rank.round(X)
    assert rank.round(X) == ["2.bias", "2.weight", "0.bias", "0.weight", "|"]


def twice(output: Tensor) -> Tensor:
    """A loss whose first half goes backwards in a pass of its own, as that of a reentrant checkpoint does."""
    first = output[:1].sum()
    rest = output[1:].sum()
    rest.register_hook(lambda _: first.backward(retain_graph=True))
    return rest


def test_gradients_that_come_in_several_steps_are_reduced_when_all_are_there() -> None:
    rank = Rank(chain())
    for _ in range(3):
        assert rank.round(X, twice) == ["|", *LAST_FIRST]
    reference = Rank(chain())
    reference.round(X)
    torch.testing.assert_close(rank.gradient, reference.gradient)


@pytest.mark.parametrize("nbytes", [1, 10**9])
def test_gradients_that_begin_to_come_in_several_steps_are_noticed(nbytes: int) -> None:
    rank = Rank(chain(), nbytes)
    rank.round(X)
    with pytest.raises(TrainingError, match=r"gradient of '2.bias' in several steps.*--bucket-mib 0"):
        rank.round(X, twice)


def test_a_gradient_that_is_not_finite_from_the_start_is_left_out() -> None:
    rank = Rank(chain())
    for _ in range(2):
        assert rank.round(X, lambda output: output.sum() * torch.nan)[0] == "|"
        assert not rank.is_finite
        assert not rank.gradient.any()
    rank.round(X)
    assert rank.is_finite


def test_buffers_that_are_not_finite_leave_the_gradient_out() -> None:
    rank = Rank(chain())
    rank.buffers.fill_(torch.inf)
    for _ in range(2):
        assert rank.round(X)[0] == "|"
        assert not rank.is_finite
        assert not rank.gradient.any()


def test_a_gradient_that_ceases_to_be_finite_spoils_the_sum() -> None:
    """The weight's gradient alone is inf times the loss's; those after the first part are."""
    module = chain()
    rank = Rank(module)
    rank.round(X)
    with torch.no_grad():
        module[2].weight.fill_(torch.inf)
    assert rank.round(X)[0] == "2.bias"
    assert not rank.is_finite
    assert rank.buckets.poisoned_sum
    with torch.no_grad():
        module[2].weight.fill_(1.0)
    rank.round(X)
    assert rank.is_finite
    assert not rank.buckets.poisoned_sum


def test_a_gradient_that_is_left_out_does_not_poison_the_sum() -> None:
    rank = Rank(chain())
    rank.round(X)
    rank.round(X, lambda output: output.sum() * torch.nan)
    assert not rank.buckets.poisoned_sum


def test_sums_move_in_the_background_only_during_a_backward_pass_even_if_that_fails() -> None:
    rank = Rank(chain())
    rank.round(X)

    def fail(_: Tensor) -> None:
        raise ArithmeticError(rank.background.state)

    rank.module[0].weight.register_hook(fail)
    with pytest.raises(ArithmeticError, match="running"):
        rank.round(X)
    assert rank.started and rank.background.state == "off"


def test_the_last_buckets_get_smaller() -> None:
    layout = Layout.of(nn.Sequential(*(nn.Linear(512, 512, bias=False) for _ in range(40))))  # of 1 MiB each
    assert list(map(len, split_into_runs(layout, 8 << 20))) == [8, 8, 8, 6, 4, 2, 2, 2]
    assert list(map(len, split_into_runs(layout, 8 << 20, tapers=False))) == [8] * 5
    assert list(map(len, split_into_runs(layout, 1 << 20))) == [1] * 40


def test_the_module_is_left_as_it_was() -> None:
    rank = Rank(chain())
    rank.round(X)
    rank.buckets.close()
    assert rank.round(X)[0] == "|"


def test_a_worker_without_a_batch_is_not_counted() -> None:
    rank = Rank(chain())
    rank.round(None)
    assert not rank.is_finite


def test_other_backward_passes_start_nothing() -> None:
    rank = Rank(chain())
    rank.round(X)
    rank.diary.clear()
    rank.module(X).sum().backward()
    assert rank.diary == []


@pytest.mark.parametrize(
    ("nbytes", "runs"),
    [
        (1, [[5], [4], [3], [2], [1], [0]]),
        (3 * FLOAT, [[4, 5], [2, 3], [1], [0]]),
        (10 * FLOAT, [[2, 3, 4, 5], [0, 1]]),
        (10**9, [[0, 1, 2, 3, 4, 5]]),
    ],
)
def test_buckets_hold_whole_parameters(nbytes: int, runs: list[list[int]]) -> None:
    """Of 12, 4, 8, 2, 2 and 1 elements."""
    assert [list(run) for run in split_into_runs(Layout.of(chain()), nbytes)] == runs


def test_one_huge_parameter_is_a_bucket_of_its_own() -> None:
    module = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1000), nn.Linear(1000, 1))
    single = split_into_runs(Layout.of(module), 1000 * FLOAT)
    assert [list(run) for run in single] == [[4, 5], [3], [2], [0, 1]]
    assert split_into_runs(Layout.of(module.double()), 2000 * FLOAT) == single
