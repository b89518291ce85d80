"""The options of modes whose workers take optimizer steps of their own between two exchanges."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from nnlo.algos.base import AgreedOption
from nnlo.combinations import Facts, describe_option
from nnlo.errors import OptionsError
from nnlo.optim import OPTIMIZERS, FlatOptimizer, OptimizerSpec
from nnlo.optim.spec import GivenOptimizer, optimizer_name
from nnlo.options import Options, option

#: Default learning rate of a worker's SGD without momentum: ten times what suits SGD with a momentum of 0.9.
SGD_RATE = 0.1
SAME_OPTIMIZER = AgreedOption(
    "worker_optimizer", "worker_optimizer", "--worker-optimizer {}", lambda given: given and optimizer_name(given)
)


@dataclass(frozen=True, kw_only=True)
class WorkerOptimizerOptions(Options):
    """Worker optimizer (--mode easgd, local)."""

    worker_optimizer: GivenOptimizer = option(
        "sgd",
        help="optimizer for the steps that a worker takes between two exchanges; also any other of torch.optim",
        choices=lambda: OPTIMIZERS,
        or_function=True,
    )
    worker_optimizer_params: dict[str, Any] = option(
        {},
        help=f"settings of this optimizer, as lr=0.05,momentum=0.9 or a JSON object (default lr={SGD_RATE:g} for "
        "sgd without momentum)",
        metavar="K=V,...",
    )

    def check(self) -> None:
        super().check()
        _ = self.worker_spec

    def facts(self) -> Facts:
        return super().facts() | describe_option("worker_optimizer", optimizer_name(self.worker_optimizer), "sgd")

    def recorded(self) -> dict[str, Any]:
        return {**super().recorded(), "worker_optimizer": optimizer_name(self.worker_optimizer)}

    @property
    def worker_settings(self) -> dict[str, Any]:
        """The settings of the worker's optimizer; a mode that has flags for some of them adds those."""
        given = self.worker_optimizer_params
        optimizer = self.worker_optimizer
        names = set(given)
        if isinstance(optimizer, partial):
            names.update(optimizer.keywords)
            optimizer = optimizer.func
        is_plain_sgd = optimizer in ("sgd", torch.optim.SGD) and not names & {"lr", "learning_rate", "momentum"}
        return {"lr": SGD_RATE, **given} if is_plain_sgd else dict(given)

    @property
    def worker_spec(self) -> OptimizerSpec:
        """The worker's optimizer with its settings, checked. Raises OptionsError."""
        try:
            return OptimizerSpec.of(self.worker_optimizer, self.worker_settings)
        except OptionsError as error:
            raise OptionsError(f"--worker-optimizer, --worker-optimizer-params: {error}") from None

    @property
    def worker_rate(self) -> float:
        """The initial learning rate of the worker's optimizer; NaN if only the model can tell."""
        spec = self.worker_spec
        return spec.build(torch.zeros(1, device="cpu")).lr if spec.is_flat else math.nan


def finite_state(optimizer: FlatOptimizer) -> bool:
    return all(bool(value.isfinite().all()) for _, _, value in optimizer.state_tensors())
