"""DANA: asynchronous SGD in which each worker has its own momentum, and gradients are computed ahead of all momenta.

Hakimi, Barkai, Gabel and Schuster 2019 (arXiv 1907.11612), in the form DANA-Slim. With learning rate eta, momentum mu,
worker i's momentum v_i and weights x, centre weights w, and the gradient g after clipping and weight decay:

    worker   v_i = mu v_i + g(x);  send q = -eta (mu v_i + g(x))
    master   w += q;  reply w, and x = w

At a constant rate, w is theta - eta mu sum v_i, where theta are the weights that the steps theta -= eta v_i give. So a
gradient is computed where the momenta of all workers are about to carry theta.

q is the step of torch's SGD with `nesterov=True`. The user's optimizer takes that step on a copy of x, so that its
groups, hooks and unused parameters work as in one process. The difference to x loses only those bits of q that the
addition to w would round away.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor
from torch.optim import Optimizer

from nnlo.algos.base import AdditiveAlgorithm, InitContext, MeanGradient, State, SyncEveryOptions
from nnlo.algos.worker_optimizer import finite_state
from nnlo.errors import OptionsError
from nnlo.optim import FlatOptimizer
from nnlo.tensors.ops import flag_finite


def find_misfit(optimizer: Optimizer) -> str:
    """Why DANA cannot step with this optimizer, and the fix; "" if it can."""
    if type(optimizer) is not torch.optim.SGD:  # a subclass may step otherwise
        return "works only with torch.optim.SGD: pass one, name --optimizer momentum, or choose --mode downpour"
    if any(group["dampening"] for group in optimizer.param_groups):
        return "takes Nesterov's steps, which have no dampening: set it to 0, or choose --mode downpour"
    return ""


class Dana(MeanGradient, AdditiveAlgorithm):
    """The steps of the module's docstring; the memory that is sent holds the mean gradient, and then q.

    Besides the entries of `MeanGradient`, a worker's state has "optimizer", with v_i, and "ahead", the copy of x.
    """

    reply_is_weights = keeps_x = keeps_missing = workers_may_step = True
    optimizes_on_master = False
    fixed = frozenset(("ahead",))

    def __init__(self, options: SyncEveryOptions) -> None:
        super().__init__(options.sync_every)
        self.options = options

    def check_optimizer(self, optimizer: Optimizer) -> None:
        if misfit := find_misfit(optimizer):
            raise OptionsError(f"--mode dana {misfit}")

    def slicing_conflict(self, clips_norm: bool) -> str | None:
        """Servers would clip the steps that they get, as if these were gradients."""
        return "--clip-norm in --mode dana" if clips_norm else None

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        optimizer = place.build_optimizer(x)
        assert optimizer is not None
        _look_ahead(optimizer)
        _ = optimizer.kernel_can_skip  # finding that out waits for the device, which no step should do
        return {**self.summing(update), "optimizer": optimizer, "ahead": torch.zeros_like(x)}

    def send(self, x: Tensor, state: State) -> Tensor:
        """Return q. A gradient that is not finite leaves the momentum alone, and gives nan, so that it is dropped."""
        gradient = super().send(x, state)
        optimizer: FlatOptimizer = state["optimizer"]
        if optimizer.kernel_can_skip and not optimizer.optimizer.state:
            optimizer.begin()  # without a state, the host would have to wait for `is_finite`
        ahead = state["ahead"].copy_(x)
        is_finite = flag_finite(gradient)
        with optimizer.only_if(is_finite):
            optimizer.step(ahead, gradient)
        return torch.sub(ahead, x, out=gradient).add_(torch.where(is_finite, 0.0, math.nan))

    def dropped(self, x: Tensor, state: State) -> None:
        """Start the momentum anew if finite gradients have made it overflow."""
        if not finite_state(state["optimizer"]):
            state["optimizer"].reset()
            _look_ahead(state["optimizer"])

    def receive(self, x: Tensor, reply: Tensor, state: State) -> None:
        if x.data_ptr() != reply.data_ptr():  # the reply may have arrived in the memory of x
            x.copy_(reply)

    def init_master(self, w: Tensor, place: InitContext) -> State:
        """The master's optimizer takes no steps; it only provides the learning rate."""
        assert place.optimizer is not None
        return {"optimizer": place.optimizer.build(w, place.groups)}


def _look_ahead(optimizer: FlatOptimizer) -> None:
    """Switch a worker's copy of the optimizer to Nesterov's steps; the user's own object keeps its setting."""
    optimizer.set_group_settings([{"nesterov": True}] * len(optimizer.optimizer.param_groups))
