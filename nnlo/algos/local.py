"""Local SGD and its outer optimizers: workers take steps of their own, and then average the result.

    worker   x <- Inner(x, g), for tau batches;  D_i = w - x
    all      D = sum b_i D_i / sum b_i
             u = beta u + D;  w -= alpha (D + beta u if nesterov else u);  x = w

w are the weights after the last exchange, the same on all workers, and b_i is the number of samples behind D_i. The
state of the inner optimizers is not exchanged.

- alpha = 1, beta = 0: x is the mean of the workers' weights, local SGD (Stich 2019, arXiv 1805.09767).
- Post-local SGD (Lin et al. 2020, arXiv 1808.07217) exchanges after every batch until a given epoch, and every tau
  batches from then on. Until that epoch, w is the plain mean and u does not change.
- SlowMo (Wang et al. 2020, arXiv 1910.00643, algorithm 1) is alpha and beta without nesterov. It stores u / gamma,
  where gamma is the inner learning rate; accordingly, u is rescaled here whenever a schedule changes that rate. With
  one worker and beta = 0 it is Lookahead.
- DiLoCo (Douillard et al. 2023, arXiv 2311.08105) has AdamW as the inner optimizer, and outside alpha = 0.7, beta = 0.9
  with nesterov; rescaling u with the schedule is SlowMo's idea, not DiLoCo's.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from nnlo.algos.base import CollectiveAlgorithm, InitContext, State, SyncEveryOptions
from nnlo.algos.worker_optimizer import SAME_OPTIMIZER, WorkerOptimizerOptions, finite_state
from nnlo.compress.options import CompressOptions
from nnlo.errors import OptionsError
from nnlo.options import option


@dataclass(frozen=True, kw_only=True)
class LocalOptions(SyncEveryOptions, WorkerOptimizerOptions, CompressOptions):
    """Local SGD, SlowMo, DiLoCo (--mode local)."""

    reduces = True

    outer_lr: float = option(
        1.0,
        help="how far the weights move towards the workers' mean at each exchange; 1: all the way",
        metavar="RATE",
        above=0,
    )
    outer_momentum: float = option(0.0, help="momentum of these moves", metavar="FACTOR", at_least=0, below=1)
    nesterov_outer: bool = option(False, help="use Nesterov's form of the outer momentum")
    post_local_from: int | None = option(
        None,
        help="exchange after every batch during the first EPOCH epochs, and only every --sync-every batches after that",
        metavar="EPOCH",
        at_least=1,
    )


class Local(CollectiveAlgorithm):
    """The steps of the module's docstring."""

    rate_flag = "--worker-optimizer-params lr=..."
    keeps_missing = True
    alike = frozenset(("w", "u", "u_factor", "averages"))
    must_agree = (SAME_OPTIMIZER,)

    def __init__(self, options: LocalOptions) -> None:
        self.options = options
        self.sync_every = options.sync_every
        self.rate = options.worker_rate
        self.worker_optimizer = options.worker_spec
        self.codec = options.codec
        self.feedback = options.feedback
        self.averaged_until = options.post_local_from or 0

    def check(self, workers: int, epochs: int) -> None:
        if self.averaged_until >= epochs:
            raise OptionsError(
                f"--post-local-from {self.averaged_until} has no effect with --epochs {epochs}: lower it, or drop it"
            )

    def batches(self, epoch: int) -> int:
        return 1 if epoch < self.averaged_until else self.sync_every

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        """`u` scales with the learning rate: it is stored for a rate of `u_factor` times the initial one."""
        assert self.worker_optimizer is not None
        state = {"w": x.clone(), "delta": update, "optimizer": place.build_stepper(self.worker_optimizer, x)}
        state |= {"factor": 1.0, "averages": self.averaged_until > 0}
        return state | ({"u": torch.zeros_like(x), "u_factor": 1.0} if self.options.outer_momentum else {})

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        super().start(x, weights, state)
        state["w"].copy_(weights)

    def begin(self, epoch: int, state: State) -> None:
        state["averages"] = epoch < self.averaged_until

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        state["optimizer"].step(x, gradient)

    def send(self, x: Tensor, state: State) -> Tensor:
        return torch.sub(state["w"], x, out=state["delta"])

    def apply(self, x: Tensor, merged: Tensor, state: State) -> None:
        if state["averages"]:
            state["w"].sub_(merged)
        else:
            state["w"].sub_(self.direction(merged, state), alpha=self.options.outer_lr)
        x.copy_(state["w"])

    def direction(self, delta: Tensor, state: State) -> Tensor:
        """The direction of the outer step, from the workers' mean `delta`, shape (n,), which may be overwritten.

        At a learning rate of 0 the workers do not move, and u does not change.
        """
        beta = self.options.outer_momentum
        factor = state["factor"]
        if not beta or not factor:
            return delta
        u: Tensor = state["u"].mul_(beta * (factor / state["u_factor"])).add_(delta)
        state["u_factor"] = factor
        return delta.add_(u, alpha=beta) if self.options.nesterov_outer else u

    def dropped(self, x: Tensor, state: State) -> None:
        """Reset the inner optimizer if there is an inf or nan in its state."""
        if not finite_state(state["optimizer"]):
            state["optimizer"].reset()

    def refused(self, x: Tensor, state: State) -> None:
        x.copy_(state["w"])
