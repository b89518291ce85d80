"""Votes on integer levels: what the modes `sign` and `vote` have in common.

K is the largest level, c the number of workers with an update in this step, and x are the weights, which are the same
on every worker and on the master, if there is one:

    worker   l = levels of its mean gradient, whole numbers from -K to K;  send l, packed
    all      S = sum l;  v = S / c rounded away from 0;  x <- Opt(x, v)

Each worker has one vote, whatever its batch size. Levels are never scaled back to gradients, hence learning rates of
1e-3 or less. A master sends back the vote v, packed as well, and each worker takes the step itself; without a master,
each worker counts the votes on one slice for all. Both give the same weights, bit for bit.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.algos.base import (
    CollectiveAlgorithm,
    InitContext,
    MeanGradient,
    Pattern,
    ServerAlgorithm,
    State,
    SyncEveryOptions,
    Update,
    UpdateInfo,
    total,
)
from nnlo.compress.levels import IntegerLevels, LevelSettings, PackedLevels, smallest_int_type
from nnlo.options import option
from nnlo.tensors.flat import Layout, is_all_finite
from nnlo.tensors.fused import pointer_array, run_fused
from nnlo.tensors.ops import draw_uniform, flag_finite, iter_blocks

EXCHANGES = (Pattern.SERVER.value, Pattern.COLLECTIVE.value)
#: What a zero may become.
ZEROS = ("zero", "plus", "random")


@dataclass(frozen=True, kw_only=True)
class VoteOptions(SyncEveryOptions):
    """Voting (--mode sign, vote)."""

    exchange: str = option(
        "server",
        help="who counts the votes: the master (server), or every worker (collective), which gives the same weights",
        choices=lambda: EXCHANGES,
    )
    rand_zero: bool = option(
        False,
        help="replace zeros by -1 or +1 at random, both in what workers send and in the result of the vote; this "
        "saves one bit per parameter",
    )


class Voting(MeanGradient, ServerAlgorithm, CollectiveAlgorithm):
    """The steps of the module's docstring. most: K; zero: one of ZEROS; count: whether `report` counts the levels.

    Without a master, each worker may count one slice of all votes: it calls `merge_slice`, and then `finish_slice`.
    """

    synchronous = gathers = True
    lockstep = answers_merged = keeps_x = True
    fixed = frozenset(("seed", "index", "levels", "vote", "floats"))
    alike = frozenset(("optimizer", "steps", "usages"))
    tallies = frozenset(("usages",))

    def __init__(self, options: VoteOptions, most: int, zero: str, count: bool = False) -> None:
        super().__init__(options.sync_every)
        self.pattern = Pattern(options.exchange)
        self.levels = LevelSettings(most=most, zeros=zero == "zero")
        self.zero = zero
        self.count = count
        self.draws_in_merge = zero == "random"
        self.workers_may_step = zero != "random" and not count  # coins and counts depend on all steps before

    def wire(self, layout: Layout) -> PackedLevels:
        return PackedLevels(self.levels, layout)

    def shared_wire(self, layout: Layout) -> IntegerLevels:
        return IntegerLevels(self.levels, layout)

    def reply_wire(self, layout: Layout) -> PackedLevels:
        return self.wire(layout)

    @abstractmethod
    def memory(self, x: Tensor) -> State:
        """The worker's state that lasts from one gradient to the next, for weights of shape (n,)."""

    @abstractmethod
    def vote(self, gradient: Tensor, levels: Tensor, state: State) -> None:
        """Write the levels of a finite gradient, shape (n,), to `levels`, which holds integers.

        The gradient may be overwritten. Zeros may stay, `fill_zeros` takes care of them.
        """

    # On a worker.

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        counts = self.pattern is Pattern.COLLECTIVE  # on every worker: any may have to report in the end
        levels = self.integers(x)
        return {"levels": levels, **self.summing(update), **self.memory(x), **self.replica(x, place, counts)}

    def send(self, x: Tensor, state: State) -> Tensor:
        """The levels; a gradient that is not finite is returned unchanged, so it is refused and leaves no trace.

        On an accelerator, nothing is read: the levels come as floats, all nan if the gradient is not finite.
        """
        update = super().send(x, state)
        if update.is_cpu:
            return self._find_levels(update, state) if is_all_finite(update) else update
        is_finite = flag_finite(update)
        before = {name: state[name].clone() for name in self.memory(x[:0])}
        update.copy_(self._find_levels(update, state))
        for name, old in before.items():
            torch.where(is_finite, state[name], old, out=state[name])
        return update.masked_fill_(~is_finite, torch.nan)

    def _find_levels(self, update: Tensor, state: State) -> Tensor:
        levels: Tensor = state["levels"]
        self.vote(update, levels, state)
        fill_zeros(levels, self.zero, (state["seed"], state["index"], state["steps"]))
        return levels

    def receive(self, x: Tensor, reply: Tensor, state: State) -> None:
        self.apply(x, reply, state)

    # On a master.

    def combine(self, updates: Sequence[Update]) -> Tensor:
        return total(updates)

    def slicing_conflict(self, clips_norm: bool) -> str | None:
        return (
            "--rand-zero or --zero random, whose random choices depend on all votes" if self.zero == "random" else None
        )

    def init_master(self, w: Tensor, place: InitContext) -> State:
        return self.replica(w, place, counts=True)

    def step(self, w: Tensor, merged: Tensor, lineages: Sequence[UpdateInfo], state: State) -> Tensor:
        self.apply(w, merged, state)
        return merged

    # Wherever votes are counted or steps are taken.

    def integers(self, x: Tensor) -> Tensor:
        """Memory for a level of each weight."""
        return x.new_zeros(x.shape, dtype=smallest_int_type(self.levels.most))

    def replica(self, x: Tensor, place: InitContext, counts: bool) -> State:
        """The state that every rank needs to apply votes, and to count them if it `counts`."""
        return {
            "optimizer": place.build_optimizer(x),
            "seed": place.seed,
            "index": place.index,
            "steps": 0,
            "vote": self.integers(x) if counts else None,
            "floats": torch.zeros_like(x),  # the vote in the type of the weights, as the optimizer needs it
            "usages": x.new_zeros(2 * self.levels.most + 1, dtype=torch.int64) if self.count and counts else None,
        }

    def merge(self, updates: Sequence[Update], w: Tensor, state: State) -> Tensor:
        vote: Tensor = state["vote"]
        self.merge_slice(updates, vote)
        self.finish_slice(vote, 0, state)
        return vote

    def merge_slice(self, updates: Sequence[Update], out: Tensor) -> None:
        """Merge the same slice of all updates, which may be overwritten, into `out`."""
        voters = sum(update.workers for update in updates)
        rounded_mean([update.vector for update in updates], self.levels.most, voters, out)

    def count_draws(self, merged: Tensor) -> int:
        """With `draws_in_merge`: how many random numbers `finish_slice` takes for a merged slice."""
        return len(merged) - int(np.count_nonzero(merged.numpy())) if merged.is_cpu else len(merged)

    def finish_slice(self, merged: Tensor, skipped: int, state: State) -> None:
        """Complete a merged slice in place; the slices before it take the first `skipped` random numbers."""
        fill_zeros(merged, self.zero, (state["seed"], 0, state["steps"]), skipped)

    def apply(self, x: Tensor, merged: Tensor, state: State) -> None:
        """Take the optimizer's step; `merged` is what `merge` returns, or the same in the type of x."""
        state["steps"] += 1
        if state["usages"] is not None:
            codes = merged.to(torch.int32).add_(self.levels.most)
            if codes.is_cpu:
                state["usages"].add_(torch.bincount(codes, minlength=len(state["usages"])))
            else:  # where bincount would read the largest code
                state["usages"].index_add_(0, codes, torch.ones_like(codes, dtype=torch.int64))
        if not state["optimizer"].descend(x, merged):
            state["optimizer"].step(x, merged if merged.dtype is x.dtype else state["floats"].copy_(merged))

    def report(self, state: State) -> dict[str, Any]:
        """How often each level was the outcome of a vote, by level, if that is counted."""
        if state["usages"] is None:
            return {}
        most = self.levels.most
        counts = state["usages"].tolist()
        state["usages"].zero_()
        used = [level for level in range(-most, most + 1) if level or self.levels.zeros]
        return {"usages": {str(level): counts[level + most] for level in used}}


def rounded_mean(votes: Sequence[Tensor], most: int, voters: int, out: Tensor) -> Tensor:
    """The mean of integer votes up to `most`, each of shape (n,), rounded away from 0; returns `out`.

    There are `voters` in all, and a vote may be the sum of several of theirs. Votes may be overwritten.
    """
    small = most * voters < 1 << 15 and all(vote.dtype is torch.int8 for vote in votes)
    if small and run_fused("mean", (out,), pointer_array(votes), len(votes), voters):
        return out
    kind = smallest_int_type((most + 1) * voters)
    for mean, *parts in iter_blocks(out, *votes):
        summed = parts[0].to(kind)
        for part in parts[1:]:
            summed.add_(part.to(kind))
        if not summed.is_cpu:
            mean.copy_(summed.add_(summed > 0, alpha=voters - 1).div_(voters, rounding_mode="floor"))
            continue
        numbers = summed.numpy()  # which divides integers four times as fast as torch
        negative = numbers >> torch.iinfo(kind).bits - 1  # -1, else 0
        numbers += ~negative & voters - 1
        numbers //= voters
        mean.copy_(summed)
    return out


def fill_zeros(levels: Tensor, zero: str, stream: tuple[int, int, int], skipped: int = 0) -> None:
    """Replace zeros in place, as `zero` says. stream: seed, number of the worker (0 for the vote itself) and step.

    The first `skipped` coins of the stream are left out. A CPU takes a coin for each zero, a device for each element.
    """
    if zero == "zero":
        return
    if zero == "plus":
        for (part,) in iter_blocks(levels):
            part.add_(torch.eq(part, 0, out=torch.empty_like(part)))
        return
    if not levels.is_cpu:
        coins = (draw_uniform(stream, levels, skipped) < 0.5).to(levels.dtype).mul_(2).sub_(1)
        levels.add_(coins.mul_(levels == 0))
        return
    zeros = len(levels) - np.count_nonzero(levels.numpy())
    signs = 2 * np.random.default_rng(stream).integers(0, 2, skipped + zeros, dtype=np.int8)[skipped:] - 1
    for (part,) in iter_blocks(levels):
        numbers = part.numpy()
        places = np.flatnonzero(numbers == 0)
        numbers[places] = signs[: len(places)]
        signs = signs[len(places) :]
