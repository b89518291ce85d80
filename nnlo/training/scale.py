"""Fits a run to its number of workers; it keeps the result when it is resumed.

`--scale auto` applies the rules of `nnlo.algos.scaling`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from nnlo.algos import Algorithm, Mode
from nnlo.algos.scaling import FEW_WORKERS, Situation
from nnlo.options import Options, flag_of

#: The options that are a learning rate, and those whose settings may hold one.
_RATES = frozenset(("lr", "learning_rate", "local_lr", "elastic_lr", "gem_lr", "outer_lr"))
_SETTINGS = ("optimizer_params", "worker_optimizer_params")
#: The options that a checkpoint's state depends on, so that a resumed run keeps them with any number of workers.
_LASTING = ("synchronous", "worker_optimizer", "worker_optimizer_params", "gem_adaptive", "gem_lr")
#: The options that say which updates make a step. Only the scale of an earlier release has the first.
_STEPS = ("synchronous", "aggregate")
_WARMUP_SHARE = 0.1
_LONGEST_WARMUP = 5.0


def has_rate(options: Mapping[str, Any]) -> bool:
    """Whether these options, by name, set a learning rate."""
    return any(
        value is not None and name in _RATES
        for values in (options, *(options.get(name) or {} for name in _SETTINGS))
        for name, value in values.items()
    )


@dataclass(frozen=True)
class Scale:
    """What was chosen for a run. Histories, checkpoints and records store the attributes by their names.

    Attributes:
        workers: The number of workers that it was chosen for. A resume may refit options to another number.
        rate: The factor of all learning rates.
        warmup: The epochs in which that factor rises from 1.
        options: Options of the mode, by name.
        is_for_recipe: True only in a replay that `JobPlan.counts_batches`; stored only if true.
    """

    workers: int
    rate: float
    warmup: float
    options: dict[str, Any] = field(default_factory=dict)
    is_for_recipe: bool = False

    @property
    def takes_model_optimizer(self) -> bool:
        """Whether the workers step with the model's optimizer, or imitate it, in place of the mode's default."""
        return bool(self.options.keys() & {"worker_optimizer", "gem_adaptive"})

    def recorded(self) -> dict[str, Any]:
        """The attributes to store."""
        return {name: value for name, value in asdict(self).items() if value is not False}

    def factor(self, epoch: float) -> float:
        """The factor of the learning rate at this epoch, which has a fraction."""
        return 1 + (self.rate - 1) * epoch / self.warmup if epoch < self.warmup else self.rate

    def within(self, epochs: float) -> Scale:
        """This scale with a warm-up that fits into a run of `epochs` epochs."""
        return replace(self, warmup=min(self.warmup, _WARMUP_SHARE * epochs))

    def __str__(self) -> str:
        flags = " ".join(format_option(name, value) for name, value in self.options.items())
        parts = [flags] if flags else []
        if self.rate != 1:
            ramp = f" after a warm-up of {self.warmup:.3g} epochs" if self.warmup else ""
            parts.append(f"{self.rate:.3g} times the learning rate{ramp}")
        return f"for {self.workers} workers, {' and '.join(parts)}"


def format_option(name: str, value: Any) -> str:
    """An option as on the command line."""
    if value is True:
        return flag_of(name)
    if isinstance(value, Mapping):
        value = ",".join(f"{key}={item}" for key, item in value.items())
    return f"{flag_of(name)} {value}"


@dataclass(frozen=True)
class AutoScale:
    """The request to scale a run.

    Attributes:
        given: The `options` of the mode that the user has set.
        is_explicit: Whether the user has asked for it.
        warms_up: False if the user has set the warm-up.
        keeps_rate: Whether the rate is the user's and is not to be scaled.
        earlier: The fingerprint of the run that this one resumes or repeats, if any.
    """

    mode: Mode
    options: Options
    given: Collection[str]
    is_explicit: bool
    warms_up: bool = True
    keeps_rate: bool = False
    earlier: Mapping[str, Any] | None = None

    def choose(self, situation: Situation) -> Scale | None:
        """The scale of a run; None if nothing changes.

        An earlier run's scale goes on, unless the user asks for one and the number of workers is another.
        """
        earlier = self.earlier or {}
        saved = Scale(**earlier["scale"]) if earlier.get("scale") else None
        if self.keeps_rate:
            return saved and self._keep_steps(saved)
        kept: dict[str, Any] = {}
        if self.earlier is not None:
            if not self.is_explicit or (saved and saved.workers == situation.workers):
                return saved and self._resume(saved, situation)
            if saved:
                kept = self._unset({name: saved.options[name] for name in _LASTING if name in saved.options})
            if kept.keys() <= {"synchronous"}:  # the workers go on with the optimizer that they had
                situation = replace(situation, optimizer=None)
        rate = 1.0
        if self.mode.scale and situation.workers > FEW_WORKERS:
            steps = {name: value for name, value in kept.items() if name == "synchronous"}
            adaptation = self.mode.scale(replace(self.options, **steps), replace(situation, given=self.given))
            rate = adaptation.rate
            kept = adaptation.options | kept
        if rate == 1 and not kept:
            return None
        warmup = _LONGEST_WARMUP * (self.warms_up and rate != 1)
        return Scale(situation.workers, rate, warmup, kept).within(situation.epochs)

    def _resume(self, saved: Scale, situation: Situation) -> Scale:
        """An earlier run's scale without the options that the user now sets, and refitted if the mode needs that."""
        options = self._unset(saved.options)
        if self.mode.refit:
            options = self.mode.refit(self.options, replace(situation, given=self.given), options)
        return replace(saved, options=options)

    def _keep_steps(self, saved: Scale) -> Scale | None:
        """The earlier run's steps at the user's own rate; None if its scale has left the steps alone."""
        steps = self._unset({name: saved.options[name] for name in _STEPS if name in saved.options})
        return replace(saved, rate=1.0, warmup=0.0, options=steps) if steps else None

    def _unset(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Those of these options that the mode has and the user has left alone; the user's settings join theirs."""
        unset = {key: value for key, value in options.items() if hasattr(self.options, key) and key not in self.given}
        settings = "worker_optimizer_params"
        if "worker_optimizer" in unset:
            unset[settings] = {**options[settings], **getattr(self.options, settings)}
        return unset

    def build(self, scale: Scale) -> Algorithm:
        """The algorithm with the options of `scale`. Raises OptionsError if they contradict the user's."""
        return self.mode.build(replace(self.options, **scale.options))
