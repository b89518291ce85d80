"""Reads the result of an optimizer function, in the forms of Lightning's `configure_optimizers`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from nnlo.adapter import refuse_keras_optimizers
from nnlo.errors import OptionsError
from nnlo.optim.optimizer_set import as_list
from nnlo.optim.wrappers import drives_any
from nnlo.torch_compat import detach_schedulers

_OPTIMIZER_KEYS = ("optimizer", "lr_scheduler", "monitor")
_SCHEDULER_KEYS = ("scheduler", "interval", "frequency", "monitor", "reduce_on_plateau", "strict", "name")


@dataclass
class SchedulerConfig:
    """A learning rate scheduler, and when it is stepped.

    Attributes:
        interval: "epoch" or "step"; None leaves the choice to --scheduler-interval, or else to the set-up.
        frequency: The number of intervals between two steps of the scheduler.
        monitor: The entry of the history that a plateau scheduler follows.
        reduce_on_plateau: Whether a scheduler of another class than torch's follows `monitor`.
        waited: The intervals since its last step.
    """

    scheduler: Any
    interval: str | None = None
    frequency: int = 1
    monitor: str | None = None
    reduce_on_plateau: bool = False
    waited: int = 0

    @property
    def is_plateau(self) -> bool:
        """Whether the scheduler's step takes the value of `monitor`."""
        return self.reduce_on_plateau or isinstance(self.scheduler, ReduceLROnPlateau)

    @property
    def follows_validation(self) -> bool:
        """Whether `monitor` is measured by validations."""
        return (self.monitor or "").startswith("val_")

    def end_interval(self, *value: float) -> None:
        """Step the scheduler if that is due."""
        self.waited = (self.waited + 1) % self.frequency
        if not self.waited:
            self.scheduler.step(*value)


def split_schedulers(name: str, returned: Any) -> tuple[Any, list[SchedulerConfig]]:
    """The optimizer or the list of optimizers that the function `name` has returned, and their schedulers.

    Raises:
        OptionsError: If a scheduler or a key of a dict cannot be followed, or an optimizer is Keras'.
    """
    parts = as_list(returned)
    refuse_keras_optimizers(f"optimizer '{name}' returns", parts)
    if parts and all(isinstance(part, Mapping) and "optimizer" in part for part in parts):
        configs = []
        for part in parts:
            _check_keys(name, part, _OPTIMIZER_KEYS)
            if part.get("lr_scheduler") is not None:
                configs.append(_read_config(name, part["lr_scheduler"], [part["optimizer"]], part.get("monitor")))
        optimizers = [part["optimizer"] for part in parts]
        return optimizers[0] if isinstance(returned, Mapping) else optimizers, configs
    if len(parts) == 2 and not isinstance(parts[1], Optimizer):
        optimizers, schedulers = parts
        return optimizers, [_read_config(name, each, as_list(optimizers)) for each in as_list(schedulers or [])]
    return returned, []


def drop_schedulers(name: str, returned: Any) -> Any:
    """The optimizers of `split_schedulers`, with the rates that they had before their schedulers were created."""
    optimizers, configs = split_schedulers(name, returned)
    for config in configs:
        detach_schedulers(config.scheduler.optimizer)
        for group in config.scheduler.optimizer.param_groups:
            group["lr"] = group.pop("initial_lr", group["lr"])
    return optimizers


def _read_config(name: str, given: Any, optimizers: list[Any], monitor: str | None = None) -> SchedulerConfig:
    entries = given if isinstance(given, Mapping) else {"scheduler": given}
    _check_keys(name, entries, _SCHEDULER_KEYS)
    scheduler = entries.get("scheduler")
    if not hasattr(scheduler, "step") or not drives_any(scheduler, optimizers):
        raise OptionsError(
            f"optimizer '{name}' returns {type(scheduler).__name__} as a scheduler: return an lr_scheduler for the "
            "optimizer beside it"
        )
    interval = entries.get("interval")
    if interval not in (None, "epoch", "step"):
        raise OptionsError(f"optimizer '{name}' returns the interval {interval!r}: write 'epoch' or 'step'")
    frequency = entries.get("frequency", 1)
    if not isinstance(frequency, int) or frequency < 1:
        raise OptionsError(f"optimizer '{name}' returns the frequency {frequency!r}: write a whole number above 0")
    monitor = entries.get("monitor", monitor)
    return SchedulerConfig(scheduler, interval, frequency, monitor, bool(entries.get("reduce_on_plateau")))


def _check_keys(name: str, entries: Mapping[str, Any], known: tuple[str, ...]) -> None:
    if unknown := [key for key in entries if key not in known]:
        raise OptionsError(f"optimizer '{name}' returns the key '{unknown[0]}': that dict may have {', '.join(known)}")
