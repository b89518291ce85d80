"""Downpour SGD: workers push gradients to a master that applies them as they arrive.

Dean et al., "Large Scale Distributed Deep Networks", NIPS 2012, section 4.1. The synchronous form applies the mean of
one gradient from each worker, as in Chen et al. 2016 (arXiv 1604.00981) without backup workers. With
n_push = n_fetch = tau, local learning rate eta_l, worker weights x and centre weights w:

    worker   s += b_j g_j(x);  x -= eta_l g_j(x);  after tau batches send a = s / sum b_j, set s = 0
    master   w <- Opt(w, a), or Opt(w, sum b_i a_i / sum b_i) when synchronous; reply w, and x = w

b is the number of samples, so short batches weigh less. Workers send gradients, never differences of weights, which
would lose their low-order bits.

Options for an update a with staleness d, where w_i are the weights that worker i was sent last:

    staleness           the rate is eta / max(1, d) or eta / (d + 1)   Zhang et al. 2016, arXiv 1511.05950
    max staleness D     refused if d > D; the worker restarts from w
    delay compensation  a + lambda a * a * (w - w_i) replaces a        Zheng et al. 2017, arXiv 1609.08326
    backup workers K    synchronous; a step waits only for the first M - K gradients computed at w,
                        and refuses the others when they arrive        Chen et al. 2016

With aggregate K (n-softsync with n = M / K, Zhang et al. 2016), the master replies to each update at once, but changes
w only with every K-th, by the mean of those since the last change, from whichever workers:

    master   w <- Opt(w, sum c_i a_i / sum c_i) with c_i = b_i, at the rate eta

Versions and d still count updates. The rule for staleness divides b_i by a function of the changes of w among these d
to give c_i, and multiplies eta by sum c_i / sum b_i. The k < K updates left at the end are applied at the rate eta k/K.

Pipelined, a worker computes at the weights of the last reply but one: with one worker, w_{t+1} = Opt(w_t, g(w_{t-1})).

With compressed replies, worker i holds weights v_i close to w: the master sends C(w - v_i), which both ends add to v_i.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from nnlo.algos.base import InitContext, ServerAlgorithm, ServerOptions, State, Update, UpdateInfo, mean
from nnlo.algos.mean_gradient import MeanGradient
from nnlo.compress import Codec, CodecSpec
from nnlo.compress.options import CompressOptions, check_not_summed
from nnlo.errors import OptionsError
from nnlo.optim import FlatOptimizer
from nnlo.options import option
from nnlo.tensors.flat import Layout
from nnlo.tensors.missing import mark_missing
from nnlo.tensors.ops import samples_per_unit

#: What the learning rate is divided by, as a function of an update's staleness.
DIVISORS: dict[str, Callable[[int], int]] = {
    "none": lambda delay: 1,
    "inverse": lambda delay: max(1, delay),
    "inverse-plus-one": lambda delay: delay + 1,
}
#: The options with which a user asks for asynchronous steps.
ASYNCHRONOUS_OPTIONS = ("aggregate", "staleness", "max_staleness", "delay_compensation", "pipeline", "hogwild")


@dataclass(frozen=True, kw_only=True)
class DownpourOptions(ServerOptions, CompressOptions):
    """Downpour SGD (--mode downpour)."""

    local_lr: float = option(
        0.0,
        help="learning rate of the steps that a worker takes on its own between two exchanges; 0: no such steps",
        at_least=0.0,
    )

    aggregate: int | None = option(
        None,
        help="change the weights only with every K-th update, by the mean of the last K from whichever workers; nobody "
        "waits (default 1, or what --scale auto chooses)",
        metavar="K",
        at_least=1,
    )
    staleness: str = option(
        "none",
        help="divide the learning rate of an update that is D steps late by D (inverse) or by D + 1 (inverse-plus-one)",
        choices=lambda: DIVISORS,
    )
    max_staleness: int | None = option(
        None,
        help="discard updates that are more than this many steps late; their workers continue from the current weights",
        metavar="STEPS",
        at_least=0,
    )
    compress_down: str = option(
        "none",
        help="how to compress the master's replies; takes the same codecs as --compress",
        metavar="CODEC",
    )
    delay_compensation: float = option(
        0.0,
        help="correct a late gradient g by adding LAMBDA * g * g * (change of the weights since it was computed), "
        "as in DC-ASGD; 0: off",
        metavar="LAMBDA",
        at_least=0,
    )
    pipeline: bool = option(
        False,
        help="compute the next update while the previous update is in transit; its weights are older by one update of "
        "every worker",
    )
    hogwild: bool = option(
        False,
        help="on a single host: let workers update the master's weights in place, without waiting for each other",
    )
    backup_workers: int = option(
        0,
        help="with --synchronous, do not wait for the K slowest gradients of a step; they are discarded",
        metavar="K",
        at_least=0,
    )

    def check(self) -> None:
        super().check()
        check_not_summed(self.down)

    def recorded(self) -> dict[str, Any]:
        return {name: value for name, value in super().recorded().items() if name != "aggregate" or value}

    @property
    def down(self) -> CodecSpec | None:
        return CodecSpec.of(self.compress_down, "--compress-down")


class Downpour(MeanGradient, ServerAlgorithm):
    """The steps of the module's docstring."""

    sends_gradient = True
    fixed = frozenset(("known",))

    def __init__(self, options: DownpourOptions) -> None:
        super().__init__(options.sync_every)
        self.options = options
        self.synchronous = options.synchronous
        self.codec = options.codec
        self.keeps_missing = self.codec is None
        self.feedback = options.feedback
        self.down = options.down
        self.reply_is_move = self.down is not None
        self.pipelined = options.pipeline
        self.reply_is_weights = not (self.reply_is_move or self.pipelined)
        self.backup_workers = options.backup_workers
        self.aggregate = options.aggregate or 1
        self.keeps_x = not options.local_lr
        self.steps_by_optimizer = self.aggregate == 1 and type(self) is Downpour
        self._max_staleness = 0 if options.backup_workers else options.max_staleness
        self.divisor = DIVISORS[options.staleness]
        self.workers_may_step = self.reply_is_weights and not (
            options.backup_workers or self.codec or options.delay_compensation
        )

    def check(self, workers: int, epochs: int) -> None:
        if self.backup_workers >= workers:
            raise OptionsError(
                f"--backup-workers {self.backup_workers} must be below the number of workers, which is {workers}: "
                "lower it or start more ranks"
            )

    def reply_wire(self, layout: Layout) -> Codec[Any] | None:
        return self.down.build(layout) if self.down else None

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        state = {**self.summing(update), "factor": 1.0}
        if self.reply_is_move and self.options.local_lr:
            state["had"] = x.clone()
        return state

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        super().start(x, weights, state)
        if "had" in state:
            state["had"].copy_(weights)

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        super().local(x, gradient, samples, state)
        if self.options.local_lr:
            x.add_(gradient, alpha=-self.options.local_lr * state["factor"])

    def receive(self, x: Tensor, reply: Tensor, state: State) -> None:
        if "had" in state:
            x.copy_(state["had"].add_(reply))
        elif self.reply_is_move:
            x.add_(reply)
        elif x.data_ptr() != reply.data_ptr():
            x.copy_(reply)

    def slicing_conflict(self, clips_norm: bool) -> str | None:
        if clips_norm and self.options.delay_compensation:
            return "--clip-norm and --delay-compensation, since no rank knows the norm of a corrected gradient"
        return None

    def init_master(self, w: Tensor, place: InitContext) -> State:
        return {"optimizer": place.build_optimizer(w), "known": {}, **self.accumulators(w)}

    def accumulators(self, w: Tensor) -> dict[str, Tensor]:
        """The sum of c_i a_i, and its totals: the number of updates, the sum of b_i and that of c_i."""
        if self.aggregate == 1:
            return {}
        return {"partial_sum": torch.zeros_like(w), "partial_totals": torch.zeros(3, dtype=torch.float64, device="cpu")}

    def accepts(self, lineage: UpdateInfo, state: State) -> bool:
        return self._max_staleness is None or lineage.delay <= self._max_staleness

    def merge(self, updates: Sequence[Update], w: Tensor, state: State) -> Tensor:
        merged = mean(updates)
        lineage = updates[0].lineage
        if self.options.delay_compensation and lineage.delay:
            moved = w - state["known"][lineage.sender]
            # The factor is made positive where the gradient is 0, which keeps the marks of missing ones.
            merged.addcmul_(moved.mul_(merged).add_(0.0), merged, value=self.options.delay_compensation)
        return merged

    def step(self, w: Tensor, merged: Tensor, lineages: Sequence[UpdateInfo], state: State) -> Tensor:
        """Updates that an aggregator has combined count as that many steps, taken at the same weights."""
        if self.aggregate > 1:
            self._accumulate(w, merged, lineages, state)
            return w
        steps = 1 if self.synchronous else len(lineages)
        late = self.divisor(lineages[0].delay if len(lineages) == 1 else max(one.delay for one in lineages))
        _step_scaled(state["optimizer"], w, merged, steps, late)
        return w

    def _accumulate(self, w: Tensor, merged: Tensor, lineages: Sequence[UpdateInfo], state: State) -> None:
        totals = state["partial_totals"].numpy()
        held = int(totals[0])
        delay = max(one.delay for one in lineages) * len(lineages)  # an aggregator's message is one version
        samples = sum(one.samples for one in lineages)
        weight = samples / self.divisor(max(0, math.ceil((delay - held) / self.aggregate)))
        if not held:
            mark_missing(state["partial_sum"])
        state["partial_sum"].add_(merged, alpha=weight / samples_per_unit(w))
        totals += (len(lineages), samples, weight)
        if totals[0] >= self.aggregate:
            _apply_partial_sum(w, state, self.aggregate)

    def flush(self, w: Tensor, state: State) -> None:
        """The sum may also be from the checkpoint of a run with a larger `aggregate`."""
        if "partial_totals" in state and (held := int(state["partial_totals"][0])):
            _apply_partial_sum(w, state, max(held, self.aggregate))

    def answered(self, worker: int, w: Tensor, state: State) -> None:
        """Copy the worker's weights for delay compensation, since the centre's change in place."""
        if self.options.delay_compensation:
            known: dict[int, Tensor] = state["known"]
            known[worker] = known[worker].copy_(w) if worker in known else w.clone()


def _apply_partial_sum(w: Tensor, state: State, full: int) -> None:
    """Step with the mean of the updates that were added up, at the whole rate if they are `full` in number."""
    updates, samples, weight = state["partial_totals"].tolist()
    state["partial_totals"].zero_()
    gradient = state["partial_sum"].to(w.device).div_(weight / samples_per_unit(w))
    _step_scaled(state["optimizer"], w, gradient, updates * weight, full * samples)


def _step_scaled(optimizer: FlatOptimizer, w: Tensor, gradient: Tensor, times: float, divisor: float) -> None:
    """Take a step at `times / divisor` of the optimizer's rate."""
    if times == divisor:
        optimizer.step(w, gradient)
        return
    factor = optimizer.factor
    optimizer.scale(factor * times / divisor)
    optimizer.step(w, gradient)
    optimizer.scale(factor)
