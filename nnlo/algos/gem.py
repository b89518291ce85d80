"""Gradient energy matching: workers scale their updates so that together they step as one with momentum would.

Hermans and Louppe 2018 (arXiv 1805.08469). With learning rate eta, momentum mu, kappa and clip C; worker weights x, the
weights s that the worker pulled last, and centre weights w:

    worker   u = -eta sum g(x) over tau batches, x -= eta g(x) between them
             pull w;  c = w - s;  s = w;  m = mu m + u
             pi = (kappa |m| - |c|) / (|u| + eps), to [0, C];  q = pi u;  send q;  x = w, or w + q
    master   w += q

s starts as the initial weights. The paper does not limit pi (C = 0 here) and continues from w; the authors' code limits
it to [0, 5] and continues from w + q. Without limits, pi is negative wherever the centre has moved by more than
kappa |m|, so several workers near a minimum may drive each other away from it. eps is 1e-16 as in the paper, or the
smallest normal number of the type if that is larger. Gradients are summed, since differences of weights would lose
their low-order bits.

With `gem_adaptive`, the optimizer that is matched is Adam instead of SGD: each worker keeps v = b v + (1 - b) g^2, and
takes g / sqrt(v / (1 - b^t)) in place of its t-th gradient g. That is not in the paper.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from nnlo.algos.base import AdditiveAlgorithm, AgreedOption, InitContext, State, SyncEveryOptions
from nnlo.options import option
from nnlo.tensors.fused import run_fused
from nnlo.tensors.ops import iter_blocks

EPS = 1e-16
#: The b and the eps of `gem_adaptive`.
_SQUARES_DECAY = 0.99
_SQUARES_EPS = 1e-8


@dataclass(frozen=True, kw_only=True)
class GemOptions(SyncEveryOptions):
    """Gradient energy matching (--mode gem)."""

    gem_lr: float = option(0.01, help="learning rate of the workers' updates", metavar="RATE", at_least=0)
    gem_momentum: float = option(
        0.9, help="momentum that the central weights should have", metavar="FACTOR", at_least=0, below=1
    )
    gem_kappa: float = option(
        2.0,
        help="how far the central weights may move between two exchanges of a worker, as a multiple of the "
        "momentum term",
        metavar="KAPPA",
        at_least=0,
    )
    gem_clip: float = option(
        5.0,
        help="limit the scale of an update's elements to between 0 and this value; 0: no limits, as in the paper",
        metavar="SCALE",
        at_least=0,
    )
    gem_variant: str = option(
        "paper",
        help="continue from the central weights as received (paper), or add the worker's own update to them, like "
        "the authors' code (code)",
        choices=lambda: ("paper", "code"),
    )
    gem_adaptive: bool = option(
        False, help="divide gradients by their running root mean square, as Adam does; needs a far lower --gem-lr"
    )

    def recorded(self) -> dict[str, Any]:
        """Has `gem_adaptive` only if it is set, so that the records of releases without it can be replayed."""
        return {name: value for name, value in super().recorded().items() if name != "gem_adaptive" or value}


class Gem(AdditiveAlgorithm):
    """The steps of the module's docstring; the memory that is sent holds the sum of gradients, then u, then q."""

    rate_flag = "--gem-lr"
    must_agree = (AgreedOption("gem_adaptive", "gem_adaptive", "--gem-adaptive: {}", bool, stores_false=False),)
    pull_first = True
    reply_is_weights = workers_may_step = meets = True

    def __init__(self, options: GemOptions) -> None:
        self.options = options
        self.sync_every = options.sync_every
        self.rate = options.gem_lr
        self.gradient_is_update = options.sync_every == 1

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        stale = x.clone()
        momentum = torch.zeros_like(x)
        state = {"update": update, "stale": stale, "momentum": momentum, "batches": 0, "factor": 1.0}
        if self.options.gem_adaptive:
            state |= {"squares": torch.zeros_like(x), "gradients": 0}
        return state

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        """Continue from `weights` and reset the running means: a refused update may have left inf or nan in them."""
        super().start(x, weights, state)
        state["stale"].copy_(weights)
        state["momentum"].zero_()
        state["batches"] = 0
        if self.options.gem_adaptive:
            state["squares"].zero_()
            state["gradients"] = 0

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        if self.options.gem_adaptive:
            _normalize(gradient, state)
        if self.gradient_is_update:
            return
        if state["batches"] == 0:
            state["update"].zero_()
        state["batches"] += 1
        state["update"].add_(gradient)
        x.sub_(gradient, alpha=self.rate * state["factor"])

    def receive(self, x: Tensor, reply: Tensor, state: State) -> None:
        self._match(x, reply, state, steps_centre=False)

    def brings(self, x: Tensor, state: State) -> Tensor:
        return self.send(x, state)

    def meet(self, x: Tensor, w: Tensor, state: State) -> None:
        self._match(x, w, state, steps_centre=True)

    def _match(self, x: Tensor, w: Tensor, state: State, steps_centre: bool) -> None:
        """Pull w, and find the update q: add it to w if this worker `steps_centre`, or else leave it in its memory."""
        state["batches"] = 0
        options = self.options
        adds = self.options.gem_variant == "code"
        vectors = (x, state["update"], state["momentum"], state["stale"], w)
        rate = self.rate * state["factor"]
        numbers = rate, options.gem_momentum, options.gem_kappa, options.gem_clip, adds, steps_centre
        if options.gem_clip and run_fused("gem", vectors, *numbers):
            return
        for own, update, momentum, stale, centre in iter_blocks(*vectors):
            update.mul_(-rate)
            torch.add(update, momentum, alpha=options.gem_momentum, out=momentum)
            self._limit(update, momentum, moved=stale.sub_(centre).abs_())
            stale.copy_(centre)
            own.copy_(stale)
            if adds:
                own.add_(update)
            if steps_centre:
                centre.add_(update)

    def _limit(self, u: Tensor, momentum: Tensor, moved: Tensor) -> None:
        """u <- pi u.

        With a limit C, that is C u clamped to +-E with E = kappa |m| - |c|, or 0 if that is negative: eps only matters
        where |u| is no larger. Otherwise it is (pi (|u| + eps)) (u / (|u| + eps)), whose factors stay finite at 0.
        """
        kappa = self.options.gem_kappa
        clip = self.options.gem_clip
        lowest = moved.sub_(momentum.abs(), alpha=kappa)  # -E
        if clip:
            torch.maximum(u.mul_(clip), lowest.clamp_(max=0), out=u)
            torch.minimum(u, lowest.neg_(), out=u)
        else:
            size = u.abs().add_(max(EPS, torch.finfo(u.dtype).tiny))
            u.div_(size).mul_(lowest.neg_())

    def send(self, x: Tensor, state: State) -> Tensor:
        update: Tensor = state["update"]
        return update

    def slicing_conflict(self, clips_norm: bool) -> str | None:
        return None

    def init_master(self, w: Tensor, place: InitContext) -> State:
        return {}


def _normalize(gradient: Tensor, state: State) -> None:
    """Divide the gradient, in place, by the root mean square of this worker's gradients."""
    state["gradients"] += 1
    correction = 1 - _SQUARES_DECAY ** state["gradients"]
    eps = max(_SQUARES_EPS, torch.finfo(gradient.dtype).tiny)
    for block, squares in iter_blocks(gradient, state["squares"]):
        squares.mul_(_SQUARES_DECAY).addcmul_(block, block, value=1 - _SQUARES_DECAY)
        block.div_(squares.div(correction).sqrt_().add_(eps))
