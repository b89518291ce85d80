"""Elastic averaging SGD: workers train independently, each tied to a centre by an elastic force.

Zhang, Choromanska, LeCun 2015 (arXiv 1412.6651), algorithms 1 and 2. With M workers of weights x_i, centre weights w
and alpha = beta / M, an exchange is

    e_i = alpha (x_i - w);  w += e_i;  x_i -= e_i

or w += sum e_i when synchronous, with every e_i computed from the same w. An exchange goes with every tau-th step of a
worker's own optimizer: after the step (order "after"), or before it but with the gradient from before the exchange
(order "before", as in the paper): x_i <- x_i - eta g(x_i) - e_i. With momentum delta, the step is EAMSGD's, see
`LookAheadSGD`.

A worker sends x_i and receives w as it was before the step, so that both ends can apply the same e_i after one round
trip and in one pass each: w + alpha (x_i - w) and x_i + alpha (w - x_i), which are rounded independently. With a codec,
the worker requests w first and then sends e_i, and both ends apply it as decoded. Either way w + sum x_i is preserved.
What the codec drops remains in x_i - w until the next exchange; error feedback would count it twice.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Self

import torch
from torch import Tensor

from nnlo.algos.base import AgreedOption, InitContext, ServerAlgorithm, ServerOptions, State, Update, UpdateInfo, total
from nnlo.algos.worker_optimizer import SAME_OPTIMIZER, SGD_RATE, WorkerOptimizerOptions
from nnlo.compress.options import CompressOptions
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.optim.spec import optimizer_name
from nnlo.options import option
from nnlo.tensors.fused import run_fused
from nnlo.tensors.ops import iter_blocks


@dataclass(frozen=True, kw_only=True)
class EasgdOptions(ServerOptions, WorkerOptimizerOptions, CompressOptions):
    """Elastic averaging SGD (--mode easgd).

    Python code gives alpha itself as `elastic_force`; it is stored in `elastic_alpha`.
    """

    elastic_force: float = option(
        0.9,
        help="strength of the elastic force between the workers and the central weights; each exchange closes a "
        "fraction BETA / (number of workers) of their distance",
        metavar="BETA",
        at_least=0,
    )
    elastic_alpha: float | None = option(
        None,
        help="fraction of the distance between a worker and the central weights that an exchange closes",
        at_least=0,
        flag=False,
    )
    elastic_lr: float | None = option(
        None, help=f"learning rate of the workers' SGD (default {SGD_RATE:g})", metavar="RATE", at_least=0
    )
    elastic_momentum: float | None = option(
        None,
        help="momentum of the workers' SGD, which turns the method into EAMSGD (default 0)",
        metavar="DELTA",
        at_least=0,
        below=1,
    )
    elastic_order: str = option(
        "after",
        help="whether to exchange before a worker's step, as in the paper, or after it; before: the step uses the "
        "gradient from before the exchange",
        choices=lambda: ("before", "after"),
    )

    @classmethod
    def from_keywords(cls, **keywords: Any) -> Self:
        alpha = keywords.pop("elastic_force", None)
        try:
            return cls(**keywords, elastic_alpha=alpha)
        except OptionsError as error:
            raise OptionsError(str(error).replace("--elastic-alpha", "elastic_force (alpha)")) from None

    def check(self) -> None:
        """Raises OptionsError for a setting of the workers' SGD that is also given by its own flag."""
        flags = {"lr": "--elastic-lr", "learning_rate": "--elastic-lr"} if self.elastic_lr is not None else {}
        if self.elastic_momentum is not None:
            flags |= dict.fromkeys(("momentum", "nesterov", "dampening"), "--elastic-momentum")
        for name in self.worker_optimizer_params:
            if name in flags:
                raise OptionsError(
                    f"--worker-optimizer-params: {name} and {flags[name]} are the same setting: drop one"
                )
        super().check()
        if self.elastic_momentum and not self.worker_spec.is_flat:
            raise OptionsError("--elastic-momentum takes its own steps, and would not use your optimizer: drop one")

    @property
    def worker_settings(self) -> dict[str, Any]:
        rate = {} if self.elastic_lr is None else {"lr": self.elastic_lr}
        return {**super().worker_settings, **rate}

    def alpha(self, workers: int) -> float:
        """The fraction of the distance between worker and centre that an exchange closes, with `workers` in all."""
        return self.elastic_force / workers if self.elastic_alpha is None else self.elastic_alpha

    def instability(self, workers: int) -> str:
        """A warning if the force is too large for weights to converge even without gradients, else an empty string.

        Without gradients, an exchange multiplies x - w by 1 - 2 alpha; a synchronous one multiplies the sum of x_i - w
        over all M workers by 1 - (M + 1) alpha.
        """
        alpha = self.alpha(workers)
        limit = 2 / (workers + 1) if self.synchronous else 1.0
        if alpha < limit:
            return ""
        how = "synchronous " * self.synchronous
        given = f"alpha {alpha:g}"
        most = f"{limit:g}"
        if self.elastic_alpha is None:
            given = f"--elastic-force {self.elastic_force:g} ({given})"
            most = f"{limit * workers:g}"
        return (
            f"{given} with {workers} {how}worker{'s' * (workers != 1)}: the weights do not settle at {most} or more: "
            "give a lower value"
        )

    def recorded(self) -> dict[str, Any]:
        """Records the force as it was given: beta or alpha."""
        given = {} if self.elastic_alpha is None else {"elastic_force": None, "elastic_alpha": self.elastic_alpha}
        return {**super().recorded(), **given}


class LookAheadSGD:
    """SGD with Nesterov momentum as in EAMSGD (algorithm 2 of the paper): gradients are computed ahead of the weights.

    With weights x, velocity v, learning rate eta and momentum delta:

        v = delta v - eta g(x + delta v);  x += v

    torch's version stores only x + delta v, but workers have to exchange x. Call `probe` and `step` in turn. Weight
    decay is that of the point ahead, as in torch.
    """

    def __init__(self, vector: Tensor, rate: float, momentum: float, weight_decay: float = 0.0) -> None:
        self.velocity = torch.zeros_like(vector)
        self._rate = rate
        self._factor = 1.0
        self._momentum = momentum
        self._decay = weight_decay

    def probe(self, x: Tensor) -> None:
        """Move x, shape (n,), to the point ahead, in place."""
        x.add_(self.velocity, alpha=self._momentum)

    def step(self, x: Tensor, gradient: Tensor) -> None:
        """Move from the point ahead to the new x, in place; `gradient` may be overwritten."""
        if self._decay:
            gradient.add_(x, alpha=self._decay)
        x.sub_(self.velocity, alpha=self._momentum)
        self.velocity.mul_(self._momentum).sub_(gradient, alpha=self.lr)
        x.add_(self.velocity)

    def reset(self) -> None:
        """Forget the velocity; the learning rate stays."""
        self.velocity.zero_()

    @property
    def lr(self) -> float:
        return self._factor * self._rate

    def scale(self, factor: float) -> None:
        self._factor = factor

    def state_dict(self) -> dict[str, Any]:
        """The optimizer's state without the learning rate, which may be another one when training resumes."""
        return {"velocity": self.velocity, "factor": self._factor}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.velocity.copy_(state["velocity"])
        self._factor = state["factor"]


class Easgd(ServerAlgorithm):
    """The steps of the module's docstring. `exchanged`, the memory that is sent, holds x_i and later e_i."""

    rate_flag = "--elastic-lr"
    fixed = frozenset(("alpha",))
    must_agree = (SAME_OPTIMIZER, AgreedOption("elastic_momentum", "elastic", "elastic momentum: {}", bool))

    def __init__(self, options: EasgdOptions) -> None:
        self.options = options
        self.rate = options.worker_rate
        if optimizer_name(options.worker_optimizer) != "sgd":
            self.rate_flag = "--worker-optimizer-params lr=..."
        self.worker_optimizer = None if options.elastic_momentum else options.worker_spec
        self.keeps_missing = not options.elastic_momentum
        self.synchronous = options.synchronous
        self.sync_every = options.sync_every
        self.codec = options.codec
        self.pull_first = self.codec is not None
        self.hears_sent = self.pull_first
        self.answers_before = not self.pull_first
        self.sends_x = self.answers_before and options.elastic_order == "after"
        self.recalls = self.answers_before and not self.sends_x
        self.workers_may_step = self.answers_before and not self.synchronous
        self.meets = self.sends_x

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        state: State = {"exchanged": update, "alpha": self.options.alpha(place.workers)}
        spec = self.worker_optimizer or self.options.worker_spec
        if momentum := self.options.elastic_momentum:
            return state | {"optimizer": LookAheadSGD(x, self.rate, momentum, spec.settings.get("weight_decay", 0.0))}
        return state | {"optimizer": place.build_stepper(spec, x)}

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        """Continue from `weights` and reset the optimizer: a refused update may have left inf or nan in its state."""
        super().start(x, weights, state)
        state["optimizer"].reset()

    def probe(self, x: Tensor, state: State) -> None:
        self._store_weights(x, state, "before")
        if isinstance(state["optimizer"], LookAheadSGD):
            state["optimizer"].probe(x)

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        state["optimizer"].step(x, gradient)

    def _store_weights(self, x: Tensor, state: State, order: str) -> None:
        """Store the weights to exchange, if `order` is the one in use."""
        if order == self.options.elastic_order:
            state["exchanged"].copy_(x)

    def send(self, x: Tensor, state: State) -> Tensor:
        if not self.pull_first:
            self._store_weights(x, state, "after")
        exchanged: Tensor = state["exchanged"]
        return exchanged

    def receive(self, x: Tensor, reply: Tensor, state: State) -> None:
        if self.sends_x:
            x.lerp_(reply, state["alpha"])
            return
        if self.pull_first:
            self._store_weights(x, state, "after")
        _elastic_difference(state["exchanged"], reply, state["alpha"])
        if not self.pull_first:
            x.sub_(state["exchanged"])

    def meet(self, x: Tensor, w: Tensor, state: State) -> None:
        if run_fused("elastic", (x, w), state["alpha"]):
            return
        for own, centre in iter_blocks(x, w):
            before = centre.clone()
            centre.lerp_(own, state["alpha"])
            own.lerp_(before, state["alpha"])

    def sent(self, x: Tensor, left: Tensor, state: State) -> None:
        x.sub_(left)

    def combine(self, updates: Sequence[Update]) -> Tensor:
        return total(updates)

    def slicing_conflict(self, clips_norm: bool) -> str | None:
        return None

    def init_master(self, w: Tensor, place: InitContext) -> State:
        if place.index == 0 and (warning := self.options.instability(place.workers)):
            LOG.warning("%s", warning)
        return {"alpha": self.options.alpha(place.workers)}

    def merge(self, updates: Sequence[Update], w: Tensor, state: State) -> Tensor:
        """The sum of all e_i; for a single worker that sent its weights, these weights."""
        if self.pull_first or (len(updates) == 1 and updates[0].workers == 1):
            return total(updates)
        for update in updates:
            _elastic_difference(update.vector, w, state["alpha"], update.workers)
        return total(updates)

    def step(self, w: Tensor, merged: Tensor, lineages: Sequence[UpdateInfo], state: State) -> Tensor:
        if self.pull_first or len(lineages) > 1:
            return w.add_(merged)
        return w.lerp_(merged, state["alpha"])


def _elastic_difference(x: Tensor, w: Tensor, alpha: float, workers: int = 1) -> None:
    """x <- alpha (x - workers w), where x may be the sum of that many workers' weights."""
    x.sub_(w, alpha=workers).mul_(alpha)
