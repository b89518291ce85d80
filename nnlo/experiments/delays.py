"""Artificial delays, which make batches take longer than their computation: random, or always for the same worker.

delays: {kind: gaussian, mean: 0.01, std: 0.005}   seconds per batch, 0 instead of negative values
delays: straggler:mean=0.09,worker=1               a single slow worker, in the short form
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any

import numpy as np

from nnlo.errors import OptionsError
from nnlo.options import Options, option, parse_literal, parse_params
from nnlo.registry import Registry


@dataclass(frozen=True, kw_only=True)
class BatchDelay(Options):
    """The base class of all kinds, and the kind `none`: no delay."""

    def __str__(self) -> str:
        """The kind and all settings that differ from their defaults, in the short form."""
        changed = [field.name for field in fields(self) if getattr(self, field.name) != field.default]
        settings = ",".join(f"{name}={getattr(self, name):g}" for name in changed)
        return f"{self.kind}:{settings}" if settings else self.kind

    @property
    def kind(self) -> str:
        """The name under which the class is registered."""
        return next(name for name in DELAYS if DELAYS[name] is type(self))

    def recorded(self) -> dict[str, Any]:
        return {"kind": self.kind, **super().recorded()}

    def check_workers(self, workers: int) -> None:
        """Raises OptionsError if the delay is for a worker that does not exist."""

    def seconds(self, worker: int, rng: np.random.Generator) -> float:
        """The delay of one batch; workers are numbered from 1."""
        return 0.0


@dataclass(frozen=True, kw_only=True)
class ConstantDelay(BatchDelay):
    """The same delay for all workers and batches."""

    mean: float = option(0.01, help="seconds", at_least=0)

    def seconds(self, worker: int, rng: np.random.Generator) -> float:
        return self.mean


@dataclass(frozen=True, kw_only=True)
class GaussianDelay(BatchDelay):
    """Normally distributed, with 0 instead of negative values."""

    mean: float = option(0.01, help="seconds", at_least=0)
    std: float = option(0.005, help="their standard deviation", at_least=0)

    def seconds(self, worker: int, rng: np.random.Generator) -> float:
        return max(0.0, float(rng.normal(self.mean, self.std)))


@dataclass(frozen=True, kw_only=True)
class ExponentialDelay(BatchDelay):
    """Exponentially distributed."""

    mean: float = option(0.01, help="seconds", at_least=0)

    def seconds(self, worker: int, rng: np.random.Generator) -> float:
        return float(rng.exponential(self.mean))


@dataclass(frozen=True, kw_only=True)
class StragglerDelay(BatchDelay):
    """Every batch of one worker is delayed, those of all others never."""

    mean: float = option(0.09, help="seconds", at_least=0)
    worker: int = option(1, help="the number of that worker", at_least=1)

    def check_workers(self, workers: int) -> None:
        if self.worker > workers:
            raise OptionsError(f"delays: there is no worker {self.worker}: there are {workers}, numbered from 1")

    def seconds(self, worker: int, rng: np.random.Generator) -> float:
        return self.mean if worker == self.worker else 0.0


DELAYS: Registry[type[BatchDelay]] = Registry("kind of delay")
DELAYS.register("none", BatchDelay)
DELAYS.register("constant", ConstantDelay)
DELAYS.register("gaussian", GaussianDelay)
DELAYS.register("exponential", ExponentialDelay)
DELAYS.register("straggler", StragglerDelay)


def parse_delay(spec: Any) -> BatchDelay:
    """Parse `kind`, the short form `kind:name=value,...`, or a mapping that contains `kind`. Raises OptionsError."""
    settings = spec
    if isinstance(spec, str):
        kind_name, _, params = spec.partition(":")
        settings = {**parse_params(params), "kind": kind_name}
    if not isinstance(settings, Mapping) or not isinstance(settings.get("kind"), str):
        raise OptionsError(f"expected a kind, one of {', '.join(DELAYS)}, or {{kind: ..., mean: ...}}, not {spec!r}")
    kind = DELAYS[settings["kind"]]
    known = [field.name for field in fields(kind)]
    values = {str(name): parse_literal(value) if isinstance(value, str) else value for name, value in settings.items()}
    del values["kind"]
    if unknown := sorted(set(values) - set(known)):
        raise OptionsError(f"{settings['kind']} has no setting '{unknown[0]}': it has {', '.join(known) or 'none'}")
    try:
        return kind(**values)
    except OptionsError as error:
        raise OptionsError(str(error).removeprefix("--")) from None


def make_delay_sampler(delay: BatchDelay, seed: int, workers: Sequence[int]) -> Callable[[int], float]:
    """Return a function that draws the delay of a rank's next batch, in seconds.

    `workers` has the number of each rank's worker. Each worker has a random stream of its own.
    """
    streams = {worker: np.random.default_rng([seed, worker]) for worker in workers}
    return lambda rank: delay.seconds(workers[rank], streams[workers[rank]])
