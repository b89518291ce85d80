"""`Trial`, the argument of a function that `nnlo.search` calls."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn, SupportsFloat

import torch

from nnlo.errors import OptionsError
from nnlo.logs import warn_once
from nnlo.optimize.dimensions import normalize_name
from nnlo.optimize.function.reports import Reports, choose_pruned_class
from nnlo.optimize.python.spellings import add_spellings
from nnlo.optimize.space import Integer, Real, Space
from nnlo.optimize.trial import Parameters
from nnlo.runtime.trial_scope import TrialScope


class Trial:
    """One call of the function of a search. Each rank of the block gets a trial with the same number and parameters.

    Attributes:
        number: The number of the trial, from 0.
        params: The hyperparameters by name, without parameters whose conditions do not hold. A name such as
            `learning-rate` is found under that spelling, and its key is `learning_rate`, for `**params`.
        device: What this rank is to compute on. `nnlo.init` and `nnlo.fit` use it by default.
        user_attrs: The values given to `set_user_attr`.

    Example:
        >>> def objective(trial):
        ...     return (trial.params["x"] - 2) ** 2
        >>> nnlo.search(objective, {"x": [1, 2, 3]}).best_params
        {'x': 2}
    """

    def __init__(self, number: int, point: Parameters, space: Space, scope: TrialScope, reports: Reports) -> None:
        self.number = number
        self.params = add_spellings(space.decode(point), space)
        self.user_attrs: dict[str, Any] = {}
        self._space = space
        self.device = torch.device(scope.device)
        self._scope = scope
        self._reports = reports

    def __repr__(self) -> str:
        return f"Trial(number={self.number}, params={self.params})"

    def __getitem__(self, name: object) -> NoReturn:
        raise OptionsError(f"the function gets a trial, not a dict: read trial.params[{name!r}]")

    @property
    def comm(self) -> Any:
        """An mpi4py communicator of the block's ranks, until the function returns; `MPI.COMM_SELF` for one process."""
        from nnlo.comm.mpi.lifecycle import MPI

        return MPI.COMM_SELF if self._scope.comm is None else self._scope.comm

    @property
    def folder(self) -> Path:
        """A folder for this trial's files, which is empty when the function begins, and stays after the search."""
        self._scope.folder.mkdir(parents=True, exist_ok=True)
        return self._scope.folder

    def report(
        self,
        value: SupportsFloat | Sequence[SupportsFloat] | Mapping[str, Any] | None = None,
        step: int | None = None,
        **figures: Any,
    ) -> None:
        """Report the result of an epoch. Call this on all ranks of the block, or on the first, whose value counts.

        Args:
            value: The figure of merit, a tuple with a number for each objective, or a dict that has them by name.
            step: If this step has been reported before, the call is skipped, as in Optuna. Pruners compare trials
                after the same number of reports, whatever their steps.
            **figures: The numbers of such a dict as keywords, in the place of `value`.

        Raises:
            TrialPruned: If the trial is to stop. Let this leave the function.
        """
        if figures and value is not None:
            raise OptionsError(
                f"trial.report() has got {min(figures)}= beside its value: give only one dict of numbers"
            )
        self._reports.add(figures or value, step)

    # For functions that were written for Optuna.

    def should_prune(self) -> bool:
        """Whether `report` has raised TrialPruned."""
        return self._reports.is_stopped

    def set_user_attr(self, key: str, value: Any) -> None:
        """Add a number to this trial's figures."""
        self.user_attrs[key] = value

    def suggest_float(self, name: str, low: float, high: float, *, step: float | None = None, log: bool = False) -> Any:
        """`params[name]`, which is drawn as the space says. The range may be narrower than the space's.

        Raises:
            TrialPruned: If the value is outside a narrower range.
            OptionsError: If the range does not fit the space.
        """
        return self._read_number(name, float(low), float(high), step, log)

    def suggest_uniform(self, name: str, low: float, high: float) -> Any:
        """An older name of `suggest_float`."""
        return self.suggest_float(name, low, high)

    def suggest_loguniform(self, name: str, low: float, high: float) -> Any:
        """An older name of `suggest_float` with `log`."""
        return self.suggest_float(name, low, high, log=True)

    def suggest_discrete_uniform(self, name: str, low: float, high: float, q: float) -> Any:
        """An older name of `suggest_float` with the step `q`."""
        return self.suggest_float(name, low, high, step=q)

    def suggest_int(self, name: str, low: int, high: int, step: int = 1, log: bool = False) -> Any:
        """Like `suggest_float`, for a whole number."""
        return self._read_number(name, int(low), int(high), None if step == 1 else step, log)

    def suggest_categorical(self, name: str, choices: Sequence[Any]) -> Any:
        """Like `suggest_float`, for one of these choices."""
        fits = name in self.params and self.params[name] in choices
        return self._read(name, list(choices), fits, any(value in choices for value in self._list_limits(name)))

    def _list_limits(self, name: str) -> list[Any]:
        """The choices that the space has for a parameter of this trial, or the two ends of its range."""
        if name not in self.params:
            return []
        dimension = self._space.by_name[normalize_name(name)]
        if isinstance(dimension, Integer | Real):
            return [dimension.low, dimension.high]
        return [dimension.decode(value) for value in dimension.grid(2)]

    def _read_number(self, name: str, low: float, high: float, step: float | None, log: bool) -> Any:
        scale = "log" if log else step
        entry = (low, high) if scale is None else (low, high, scale)
        value = self.params.get(name)
        dimension = self._space.by_name.get(normalize_name(name))
        fits = False
        if isinstance(value, int | type(low)) and low <= value <= high:
            fits = step is None or abs(math.remainder(value - low, step)) < 1e-6 * step
        if isinstance(dimension, Integer) and isinstance(low, float) and step is None:
            raise OptionsError(f"the space has only whole numbers for {name}: write {name!r}: {entry!r} there")
        numbers = [number for number in self._list_limits(name) if isinstance(number, int | float)]
        least = min(numbers, default=math.inf)
        most = max(numbers, default=-math.inf)
        if fits and isinstance(dimension, Integer | Real) and (low < least or most < high or dimension.log != log):
            warn_once(f"{name} is drawn as the space says, and not as the function suggests: give both the same range")
        is_narrower = least < low <= most or least <= high < most
        return self._read(name, entry, fits, is_narrower and isinstance(value, int | type(low)))

    def _read(self, name: str, entry: object, fits: bool, is_narrower: bool) -> Any:
        if fits:
            return self.params[name]
        problem = f"is {self.params[name]!r}" if name in self.params else "is not among this trial's parameters"
        if is_narrower:
            reason = f"{name} {problem}, outside its range {entry!r}, which depends on another parameter"
            raise choose_pruned_class()(reason)
        raise OptionsError(f"{name} {problem}: write {name!r}: {entry!r} in the space")
