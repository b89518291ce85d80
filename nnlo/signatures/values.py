"""The types of the values that keywords take.

Every option also takes its value as text, as on a command line or from the environment. None stands for the default.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, TypeAlias

import numpy as np
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from nnlo.data.fold import Fold
from nnlo.optim.schedules import Schedule
from nnlo.training.callbacks import Callback
from nnlo.training.stopping import EarlyStopping, TargetMetric


class KerasOptimizerLike(Protocol):
    """An optimizer of Keras, which need not be installed."""

    @property
    def apply_gradients(self) -> Callable[..., Any]: ...


class KerasCallbackLike(Protocol):
    """A callback of Keras, which need not be installed."""

    @property
    def set_model(self) -> Callable[..., Any]: ...


# By the declared type of an option.
Integer: TypeAlias = int | np.integer[Any] | str | None
Number: TypeAlias = float | np.integer[Any] | np.floating[Any] | str | None
Switch: TypeAlias = bool | np.bool_ | str | None
Name: TypeAlias = str | None
Text: TypeAlias = str | float | None
PathName: TypeAlias = str | Path | None
Words: TypeAlias = str | Sequence[str] | None
Numbers: TypeAlias = Text | Sequence[int | np.integer[Any] | str]
Settings: TypeAlias = dict[str, Any] | str | None
Function: TypeAlias = Callable[..., Any] | None

# Where a program can give more than a command line.
Callbacks: TypeAlias = Callback | KerasCallbackLike | Iterable[Callback | KerasCallbackLike] | None
ClassWeights: TypeAlias = Iterable[Any] | None
Costs: TypeAlias = Mapping[str, Callable[..., Any]] | None
EarlyStoppingRule: TypeAlias = Name | EarlyStopping
Optimizers: TypeAlias = Name | Function | Optimizer | Sequence[Optimizer] | KerasOptimizerLike
RateSchedule: TypeAlias = Name | Schedule | Callable[[float], float]
Schedulers: TypeAlias = LRScheduler | Sequence[LRScheduler] | Function
TargetMetricRule: TypeAlias = Name | TargetMetric
TrainSplit: TypeAlias = Number | Fold
