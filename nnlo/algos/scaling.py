"""The rules of `--scale auto`: how each mode adapts to the number of workers M.

A step that combines n updates is a step with n times the batch, so its rate grows with n:

    SGD               n, up to 8,192 samples a step         Goyal et al. 2017, arXiv 1706.02677
    other optimizers  n^(2/3), likewise                     McCandlish et al. 2018, arXiv 1812.06162
    votes             sqrt n, up to 32,768 samples a step   Hoffer et al. 2017, arXiv 1705.08741

McCandlish et al. give Adam an exponent between 1/2 and 1; 2/3 was chosen on MNIST. n counts only the workers that get a
batch. If an epoch is one step of at most 8,192 samples, and the run has few steps, the rate of other optimizers than
SGD makes up for them, up to n-fold. `nnlo.algos.local_scaling` has the rules for workers that take steps of their own.

The rate rises linearly from the base rate during a tenth of the run, and for at most the 5 epochs of Goyal et al.

Asynchronous Downpour does not bear the staleness of many workers. So each step combines K = M / 2 updates, for which no
worker waits, and a gradient is only about two steps old (Zhang et al. 2016, arXiv 1511.05950). Its rate does not grow:
with stale gradients, higher rates diverged on MNIST with 8 and 16 workers.

Neither the extra growth for a short run nor local steps with the model's Adam raise the rate above
min(0.03, 5 / sqrt N), where the largest layer other than an embedding has N weights. A warning before training says how
many workers would do if some get no batch, or if 8 or more leave the run fewer than 40 steps.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from nnlo.algos.base import SyncEveryOptions
from nnlo.algos.downpour import DownpourOptions
from nnlo.optim import OptimizerSpec

#: From this number of workers on, asynchronous steps are too stale.
MANY_WORKERS = 8
#: The rules leave runs with so few workers alone.
FEW_WORKERS = 2
#: With fewer steps than this, many workers end clearly below a few.
ENOUGH_STEPS = 40
#: The rate of Adam and its like is the size of a weight's step; neither a short run nor local steps raise it further.
_MOST_ADAPTIVE_RATE = 0.03
#: A layer adds up the steps of its weights, so that limit falls with its width (Yang et al. 2022, arXiv 2203.03466).
_MOST_RATE_TIMES_WIDTH = 5.0


class _Law(NamedTuple):
    """The rate grows with this power of the samples in a step, as long as they are at most `limit`."""

    exponent: float
    limit: int

    def growth(self, updates: float, options: SyncEveryOptions, situation: Situation) -> float:
        """The factor of the rate for steps that combine so many updates."""
        filled = situation.batches / options.sync_every
        if filled <= FEW_WORKERS:
            return 1.0
        most = min(filled, self.limit / (situation.batch * options.sync_every))
        return round(math.pow(max(1.0, min(updates, most)), self.exponent), 12)  # 8 ** (2 / 3) is to be 4


_LINEAR = _Law(1.0, 8_192)
_ADAPTIVE = _Law(2 / 3, 8_192)
ROOT = _Law(0.5, 32_768)


@dataclass(frozen=True)
class Situation:
    """What the rules go by."""

    workers: int
    batch: int  # the samples in a batch of one worker
    is_sgd: bool = False  # whether `--optimizer` is SGD, with or without momentum
    given: Collection[str] = ()  # the options of the mode that the user has set
    batches: float = math.inf  # those of an epoch; infinite until they are known
    epochs: float = math.inf
    rounds: int | None = None  # the run's steps of the centre weights, if it goes by those instead of epochs
    rate: float = math.nan  # the learning rate of `--optimizer`; NaN if that is not known
    optimizer: OptimizerSpec | None = None  # the model's own, if the workers may step with it
    has_aggregators: bool = False  # whether updates are combined on their way to the master
    width: float = 1.0  # that of the model's widest layer

    @property
    def busy_workers(self) -> float:
        """The workers that get a batch."""
        return min(self.workers, self.batches)

    @property
    def most_adaptive_rate(self) -> float:
        """The rate to which that of Adam and its like may be raised for a short run, or for local steps."""
        return min(_MOST_ADAPTIVE_RATE, _MOST_RATE_TIMES_WIDTH / self.width)


@dataclass(frozen=True)
class Adaptation:
    """What a rule gives: the factor of the learning rate, and options of the mode by name."""

    rate: float = 1.0
    options: dict[str, Any] = field(default_factory=dict)


def scale_gradients(options: SyncEveryOptions, situation: Situation) -> Adaptation:
    """The optimizer steps with the mean gradient of all workers."""
    return Adaptation(_synchronous_growth(situation.workers, options, situation))


def _synchronous_growth(updates: int, options: SyncEveryOptions, situation: Situation) -> float:
    """The factor of the rate if each step waits for so many gradients."""
    growth = (_LINEAR if situation.is_sgd else _ADAPTIVE).growth(updates, options, situation)
    filled = situation.batches / options.sync_every
    is_one_small_step = FEW_WORKERS < filled <= updates and situation.batches * situation.batch <= _ADAPTIVE.limit
    if situation.is_sgd or not (is_one_small_step and situation.rate > 0):
        return growth
    steps = situation.rounds or situation.epochs
    return max(growth, min(growth * ENOUGH_STEPS / steps, filled, situation.most_adaptive_rate / situation.rate))


def scale_by_root(options: SyncEveryOptions, situation: Situation) -> Adaptation:
    """The size of a step does not follow that of the mean gradient."""
    return Adaptation(ROOT.growth(situation.workers, options, situation))


def scale_downpour(options: DownpourOptions, situation: Situation) -> Adaptation:
    """Fit the rate to the updates in a synchronous step, or bound the staleness of many asynchronous workers."""
    workers = situation.workers
    if options.synchronous:
        return Adaptation(_synchronous_growth(workers - options.backup_workers, options, situation))
    if options.hogwild or options.aggregate or workers < MANY_WORKERS:
        return Adaptation()
    return Adaptation(options={"aggregate": workers // 2})
