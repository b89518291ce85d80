"""Tells whether the learning rates in a script's optimizer are the script's choice, or what a training has left.

A resumed run follows a rate that the script has changed. But in a notebook's cell that is run again, or after the
script has loaded a file of its own, the optimizer has a decayed rate, which is no change of the script.

An optimizer is used if it has taken steps or loaded a state, if its scheduler has taken steps, or if nnlo has trained
with it. It does not count as used if it stands where it stood when the saved run began, as in a fine-tuning. The rate
of a used optimizer still counts as the script's, and is compared with the saved run's initial learning rate, in these
cases:

- It has an `initial_lr`, as it had in the saved run. That value is compared.
- It has its constructor's learning rate in all groups, as it had when the saved run began.
- The script has written a learning rate to `param_groups` since nnlo last trained with it.
- The saved run never changed its learning rate, nnlo has not trained with the optimizer, its scheduler has not stepped,
  and it counts no more steps than the checkpoint (SGD counts none).
- It belongs to a `fit` with `lr`, or to a `fit` in which no scheduler or callback can change the learning rate.

This misjudges an SGD if the checkpoint is from before the run's first decay, and the script has loaded a state from
after it: the decayed rate counts as an edit, with a warning. Resume with a new optimizer then.

A used scheduler at another step than the checkpoint's keeps the saved settings; torch's classes get a warning if theirs
differ. In a loop without a scheduler that counts steps, a new optimizer with exactly the checkpoint's rate goes on at
that rate.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from numbers import Real
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer

from nnlo.optim.wrappers import list_states, read_defaults
from nnlo.torch_compat import has_loaded_groups


class OptimizerUse(NamedTuple):
    """What an optimizer has been through before a training; by default nothing. Checkpoints store these names.

    Attributes:
        steps: The steps that its state counts; None if it has a state without a count, or has loaded one.
        trainings: How often nnlo has trained with it in this process.
        position: The steps that its schedulers have taken.
        has_default_rates: Whether all groups have the rate that its constructor was given.
        has_new_rates: Whether the script has written to its rates since nnlo last trained with it.
    """

    steps: int | None = 0
    trainings: int = 0
    position: int = 0
    has_default_rates: bool = True
    has_new_rates: bool = False

    def read_first(self, saved: Mapping[str, Any] | None) -> OptimizerUse:
        """The optimizer when the saved run began. If the checkpoint does not say, the script's rates count."""
        return self if saved is None else OptimizerUse(**saved)

    def with_scheduler(self, position: int | None) -> OptimizerUse:
        """Add the position of one of its schedulers; None for a scheduler that does not count its steps."""
        return self._replace(position=max(self.position, position or 0))

    def is_since(self, first: OptimizerUse) -> bool:
        """Whether the optimizer is used, and not just as it was when the saved run began, as for a fine-tuning."""
        progress = (self.steps, self.trainings, self.position)
        return progress not in ((0, 0, 0), (first.steps, first.trainings, first.position))

    def has_scripts_rates(self, first: OptimizerUse, steps: int, have_rates_moved: bool) -> bool:
        """Whether a used optimizer has rates that the script has chosen, and so may have changed.

        Args:
            first: The optimizer when the saved run began.
            steps: The steps of the saved run.
            have_rates_moved: Whether the saved run has changed its rates.
        """
        if self.has_new_rates or (self.has_default_rates and first.has_default_rates):
            return True
        # Only a training that has come further than the checkpoint can have left other rates than the saved run's.
        is_ahead = first.steps is not None and self.steps is not None and self.steps > first.steps + steps
        return not is_ahead and not (have_rates_moved or self.trainings or self.position)


@dataclass
class _Record:
    """How often nnlo has trained with an optimizer, and each group with its rate when the last training ended."""

    trainings: int = 0
    rates: list[tuple[dict[str, Any], float | None]] = field(default_factory=list)


_RECORDS: WeakKeyDictionary[Optimizer, _Record] = WeakKeyDictionary()


def note_training(optimizer: Optimizer) -> None:
    """Record that nnlo trains with a script's optimizer."""
    _RECORDS[optimizer] = _Record(_RECORDS.get(optimizer, _Record()).trainings + 1)


def note_final_rates(optimizer: Optimizer) -> None:
    """After `note_training`, record the rates with which the script gets its optimizer back."""
    _RECORDS[optimizer].rates = [(group, _read_rate(group)) for group in optimizer.param_groups]


def read_use(optimizers: Sequence[Optimizer]) -> OptimizerUse:
    """What a script's optimizers have been through, without the position of their schedulers."""
    groups = [(group, read_defaults(one)) for one in optimizers for group in one.param_groups]
    states = [state for one in optimizers for table in list_states(one) for state in table.values()]
    states = [state for state in states if isinstance(state, dict) and state]
    counts = [int(state["step"]) for state in states if _is_number(state.get("step"))]
    is_uncounted = not counts and (states or any(map(has_loaded_groups, optimizers)))
    records = [_RECORDS.get(one, _Record()) for one in optimizers]
    return OptimizerUse(
        steps=None if is_uncounted else max(counts, default=0),
        trainings=max(record.trainings for record in records),
        has_default_rates=all(_read_rate(group) == _read_rate(defaults) for group, defaults in groups),
        # `load_state_dict` replaces the groups, so only a write changes the rate in a recorded group.
        has_new_rates=any(_read_rate(group) != rate for record in records for group, rate in record.rates),
    )


def _read_rate(settings: dict[str, Any]) -> float | None:
    rate: Any = settings.get("lr")
    return float(rate) if _is_number(rate) else None


def _is_number(value: object) -> bool:
    return isinstance(value, Real) or (isinstance(value, Tensor) and value.numel() == 1)
