"""Elastic averaging SGD: workers train independently, each tied to a centre by an elastic force.

Zhang, Choromanska, LeCun 2015 (arXiv 1412.6651), algorithms 1 and 2. With M workers of weights x_i, centre weights w
and alpha = beta / M, an exchange is

    e_i = alpha (x_i - w);  w += e_i;  x_i -= e_i

or w += sum e_i when synchronous, with every e_i computed from the same w. An exchange goes with every tau-th step of a
worker's own optimizer: after the step (order "after"), or before it but with the gradient from before the exchange
(order "before", as in the paper): x_i <- x_i - eta g(x_i) - e_i. With momentum delta, the step is EAMSGD's, see
`look_ahead`.

A worker sends x_i and receives w as it was before the step, so that both ends can apply the same e_i after one round
trip and in one pass each: w + alpha (x_i - w) and x_i + alpha (w - x_i), which are rounded independently. With a codec,
the worker requests w first and then sends e_i, and both ends apply it as decoded. Either way w + sum x_i is preserved.
What the codec drops remains in x_i - w until the next exchange; error feedback would count it twice.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from nnlo.algos.base import Lineage, Place, ServerAlgorithm, State, Update, total
from nnlo.algos.easgd_options import EasgdOptions
from nnlo.algos.look_ahead import LookAheadSGD
from nnlo.blocks import blocks
from nnlo.logs import LOG
from nnlo.optim import FlatOptimizer
from nnlo.tensors.fused import fused


class Easgd(ServerAlgorithm):
    """The steps of the module's docstring. `exchanged`, the memory that is sent, holds x_i and later e_i."""

    rate_flag = "--elastic-lr"
    fixed = frozenset(("alpha",))

    def __init__(self, options: EasgdOptions) -> None:
        self.options, self.rate = options, options.worker_rate
        if options.worker_optimizer != "sgd":
            self.rate_flag = "--worker-optimizer-params lr=..."
        self.worker_optimizer = None if options.elastic_momentum else options.worker_spec
        self.synchronous, self.sync_every = options.synchronous, options.sync_every
        self.codec = options.codec
        self.pull_first = self.codec is not None
        self.hears_sent = self.pull_first
        self.answers_before = not self.pull_first
        self.sends_x = self.answers_before and options.elastic_order == "after"
        self.recalls = self.answers_before and not self.sends_x
        self.workers_may_step = self.answers_before and not self.synchronous
        self.meets = self.sends_x

    def init(self, x: Tensor, update: Tensor, place: Place) -> State:
        alpha = self.options.alpha(place.workers)
        return {"exchanged": update, "alpha": alpha, "optimizer": self._build_optimizer(x, place)}

    def _build_optimizer(self, x: Tensor, place: Place) -> FlatOptimizer | LookAheadSGD:
        spec = self.options.worker_spec
        if momentum := self.options.elastic_momentum:
            return LookAheadSGD(x, self.rate, momentum, spec.settings.get("weight_decay", 0.0))
        return spec.build(x, place.groups)

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        """Also reset the optimizer: the refused update may have left inf or nan in its state."""
        super().start(x, weights, state)
        state["optimizer"].reset()

    def probe(self, x: Tensor, state: State) -> None:
        self._note(x, state, "before")
        if isinstance(state["optimizer"], LookAheadSGD):
            state["optimizer"].probe(x)

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        state["optimizer"].step(x, gradient)

    def _note(self, x: Tensor, state: State, order: str) -> None:
        """Store the weights to exchange, if `order` is the one in use."""
        if order == self.options.elastic_order:
            state["exchanged"].copy_(x)

    def send(self, x: Tensor, state: State) -> Tensor:
        if not self.pull_first:
            self._note(x, state, "after")
        exchanged: Tensor = state["exchanged"]
        return exchanged

    def receive(self, x: Tensor, reply: Tensor, state: State) -> None:
        if self.sends_x:
            x.lerp_(reply, state["alpha"])
            return
        if self.pull_first:
            self._note(x, state, "after")
        stretch(state["exchanged"], reply, state["alpha"])
        if not self.pull_first:
            x.sub_(state["exchanged"])

    def meet(self, x: Tensor, w: Tensor, state: State) -> None:
        if fused("elastic", (x, w), state["alpha"]):
            return
        for own, centre in blocks(x, w):
            before = centre.clone()
            centre.lerp_(own, state["alpha"])
            own.lerp_(before, state["alpha"])

    def sent(self, x: Tensor, left: Tensor, state: State) -> None:
        x.sub_(left)

    def combine(self, updates: Sequence[Update]) -> Tensor:
        return total(updates)

    def init_master(self, w: Tensor, place: Place) -> State:
        if place.index == 0 and (warning := self.options.instability(place.workers)):
            LOG.warning("%s", warning)
        return {"alpha": self.options.alpha(place.workers)}

    def merge(self, updates: Sequence[Update], w: Tensor, state: State) -> Tensor:
        """The sum of all e_i; for a single worker that sent its weights, these weights."""
        if self.pull_first or (len(updates) == 1 and updates[0].workers == 1):
            return total(updates)
        for update in updates:
            stretch(update.vector, w, state["alpha"], update.workers)
        return total(updates)

    def step(self, w: Tensor, merged: Tensor, lineages: Sequence[Lineage], state: State) -> Tensor:
        if self.pull_first or len(lineages) > 1:
            return w.add_(merged)
        return w.lerp_(merged, state["alpha"])


def stretch(x: Tensor, w: Tensor, alpha: float, workers: int = 1) -> None:
    """x <- alpha (x - workers w), where x may be the sum of that many workers' weights."""
    x.sub_(w, alpha=workers).mul_(alpha)
