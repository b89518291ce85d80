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
w only with every K-th update, by the mean of the updates since the last change, from whichever workers:

    master   w <- Opt(w, sum c_i a_i / sum c_i) with c_i = b_i, at the rate eta

Versions and d still count updates, but the rule for staleness goes by how often w has changed during those d updates:
c_i is b_i divided by the rule's divisor, and eta is multiplied by sum c_i / sum b_i. If k < K updates are left at the
end, they are applied at the rate eta k / K.

With pipeline, a worker computes at the weights of the reply before the latest. With a single worker,
w_{t+1} = Opt(w_t, g(w_{t-1})).

With compressed replies, worker i holds weights v_i close to w: the master sends C(w - v_i), which both ends add to v_i.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from nnlo.algos.base import InitContext, MeanGradient, ServerAlgorithm, ServerOptions, State, Update, UpdateInfo, mean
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
        """Return the settings for the history, with `aggregate` only if it is set."""
        return {name: value for name, value in super().recorded().items() if name != "aggregate" or value}

    @property
    def down(self) -> CodecSpec | None:
        """The codec of the master's replies; None if they are not compressed."""
        return CodecSpec.of(self.compress_down, "--compress-down")


class Downpour(MeanGradient, ServerAlgorithm):
    """Downpour SGD: workers send gradients, and the master steps the optimizer and replies with the new weights.

    A worker passes the gradient of each batch to `local`, sends the mean of `sync_every` gradients, and passes the
    reply to `receive`. The master asks `accepts` about each update, and calls `merge`, `step` and `answered`. By
    default it steps for each update on arrival, so no worker waits for another; with `synchronous`, it steps once for
    an update from every worker. `x` is a worker's weights and `w` the centre weights, both flat and changed in place.

    The keys of the states are part of the format of checkpoints. A worker's state has:

        sum, samples    the gradients since the last exchange, and their number of samples; see `MeanGradient`
        factor          the schedule's factor of `local_lr`
        had             x as the last reply left it, before any local steps; only with `local_lr` and `compress_down`

    The master's state has:

        optimizer       steps w
        known           by worker, the weights that it was sent last; filled only with `delay_compensation`
        partial_sum, partial_totals    the updates that wait for a step; only with `aggregate`; see `accumulators`
    """

    sends_gradient = True
    #: The state entries that checkpoints omit. `answered` refills "known" when the workers get their first weights.
    fixed = frozenset(("known",))

    def __init__(self, options: DownpourOptions) -> None:
        super().__init__(options.sync_every)
        self.options = options

        # What a worker computes and sends.
        #: Without local steps only replies change x, so a worker still has the weights of the last reply.
        self.keeps_x = not options.local_lr
        self.pipelined = options.pipeline
        self.codec = options.codec
        self.feedback = options.feedback
        self.keeps_missing = self.codec is None  # compression loses the marks of missing gradients

        # How the master steps.
        self.synchronous = options.synchronous
        self.backup_workers = options.backup_workers
        self.aggregate = options.aggregate or 1
        self.divisor = DIVISORS[options.staleness]
        self._max_staleness = 0 if options.backup_workers else options.max_staleness
        self.steps_by_optimizer = self.aggregate == 1 and type(self) is Downpour  # a subclass may step otherwise

        # What the master replies.
        self.down = options.down
        #: A compressed reply is not the weights, but a difference that moves the worker's weights towards w.
        self.reply_is_move = self.down is not None
        self.reply_is_weights = not (self.reply_is_move or self.pipelined)

        # On one host, workers may take the master's steps in shared memory, unless an option needs the master.
        needs_master = options.backup_workers or self.codec or options.delay_compensation
        self.workers_may_step = self.reply_is_weights and not needs_master

    def check(self, workers: int, epochs: int) -> None:
        """Raise OptionsError if a step would wait for no worker at all."""
        if self.backup_workers >= workers:
            raise OptionsError(
                f"--backup-workers {self.backup_workers} must be below the number of workers, which is {workers}: "
                "lower it or start more ranks"
            )

    def reply_wire(self, layout: Layout) -> Codec[Any] | None:
        """Return the codec of compressed replies; None if replies are the plain weights."""
        return self.down.build(layout) if self.down else None

    def slicing_conflict(self, clips_norm: bool) -> str | None:
        """Name the options that need all weights on one server; None if several servers can share the weights."""
        if clips_norm and self.options.delay_compensation:
            return "--clip-norm and --delay-compensation, since no rank knows the norm of a corrected gradient"
        return None

    # On a worker.

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        """Return a worker's initial state; `update` is the memory that is sent."""
        state = {**self.summing(update), "factor": 1.0}
        if self.reply_is_move and self.options.local_lr:
            state["had"] = x.clone()
        return state

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        """Continue from the centre weights, at the start of the training or after a refused update."""
        super().start(x, weights, state)
        if "had" in state:
            state["had"].copy_(weights)

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        """Add a batch's gradient to the next update, and with `local_lr` take a step of plain SGD on x."""
        super().local(x, gradient, samples, state)
        if self.options.local_lr:
            x.add_(gradient, alpha=-self.options.local_lr * state["factor"])

    def receive(self, x: Tensor, reply: Tensor, state: State) -> None:
        """Set x from the master's reply, which discards any local steps."""
        if "had" in state:  # the move starts from the weights that the master knows, without the local steps
            x.copy_(state["had"].add_(reply))
        elif self.reply_is_move:
            x.add_(reply)
        elif x.data_ptr() != reply.data_ptr():  # the reply may have arrived in the memory of x
            x.copy_(reply)

    # On the master.

    def init_master(self, w: Tensor, place: InitContext) -> State:
        return {"optimizer": place.build_optimizer(w), "known": {}, **self.accumulators(w)}

    def accumulators(self, w: Tensor) -> dict[str, Tensor]:
        """Return the state entries in which `aggregate` collects updates.

        "partial_sum" is the weighted sum of the updates. "partial_totals" holds the number of updates, the sum of their
        samples, and the sum of their weights, which are the samples divided by the rule for staleness.
        """
        if self.aggregate == 1:
            return {}
        return {"partial_sum": torch.zeros_like(w), "partial_totals": torch.zeros(3, dtype=torch.float64, device="cpu")}

    def accepts(self, lineage: UpdateInfo, state: State) -> bool:
        """Whether an update is recent enough to be applied."""
        return self._max_staleness is None or lineage.delay <= self._max_staleness

    def merge(self, updates: Sequence[Update], w: Tensor, state: State) -> Tensor:
        """Return the mean of the updates, weighted by samples, and with `delay_compensation` correct it."""
        merged = mean(updates)
        lineage = updates[0].lineage
        if self.options.delay_compensation and lineage.delay:
            moved = w - state["known"][lineage.sender]
            # A parameter without a gradient is marked by -0.0 (see `nnlo.tensors.missing`), and has to keep its mark.
            # Its factor is -0.0 or +0.0, and adding 0.0 turns both into +0.0. The correction is then +0.0 * -0.0,
            # which is -0.0; a correction of +0.0 would erase the mark.
            factor = moved.mul_(merged).add_(0.0)
            merged.addcmul_(factor, merged, value=self.options.delay_compensation)
        return merged

    def step(self, w: Tensor, merged: Tensor, lineages: Sequence[UpdateInfo], state: State) -> Tensor:
        """Step w with the merged gradient, at a rate that the rule for staleness lowers; return w as the reply.

        In asynchronous training, n updates that an aggregator has combined give one step at n times the rate.
        """
        if self.aggregate > 1:
            self._accumulate(w, merged, lineages, state)
            return w
        steps = 1 if self.synchronous else len(lineages)
        delay = lineages[0].delay if len(lineages) == 1 else max(lineage.delay for lineage in lineages)
        _step_scaled(state["optimizer"], w, merged, steps, self.divisor(delay))
        return w

    def _accumulate(self, w: Tensor, merged: Tensor, lineages: Sequence[UpdateInfo], state: State) -> None:
        """Add `merged` to the partial sum, and step once the sum holds `aggregate` updates."""
        totals = state["partial_totals"].numpy()
        held = int(totals[0])
        delay = max(lineage.delay for lineage in lineages) * len(lineages)  # an aggregator's message is one version
        missed_steps = max(0, math.ceil((delay - held) / self.aggregate))
        samples = sum(lineage.samples for lineage in lineages)
        weight = samples / self.divisor(missed_steps)
        if not held:
            mark_missing(state["partial_sum"])
        state["partial_sum"].add_(merged, alpha=weight / samples_per_unit(w))
        totals += (len(lineages), samples, weight)
        if totals[0] >= self.aggregate:
            _apply_partial_sum(w, state, self.aggregate)

    def flush(self, w: Tensor, state: State) -> None:
        """Apply the updates that are left in the partial sum.

        They may be more than `aggregate`, if the sum comes from the checkpoint of a run with a larger `aggregate`.
        """
        if "partial_totals" in state and (held := int(state["partial_totals"][0])):
            _apply_partial_sum(w, state, max(held, self.aggregate))

    def answered(self, worker: int, w: Tensor, state: State) -> None:
        """Keep the weights that `worker` was sent, for delay compensation; a copy, since w changes in place."""
        if self.options.delay_compensation:
            known: dict[int, Tensor] = state["known"]
            known[worker] = known[worker].copy_(w) if worker in known else w.clone()


def _apply_partial_sum(w: Tensor, state: State, full: int) -> None:
    """Step with the mean of the partial sum, and empty the sum. Fewer than `full` updates lower the rate."""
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
