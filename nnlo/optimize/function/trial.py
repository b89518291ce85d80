"""`Trial`, the argument of a function that `nnlo.search` calls."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, SupportsFloat

import torch

from nnlo.errors import OptionsError
from nnlo.optimize.function.reports import Reports
from nnlo.runtime.trial_scope import TrialScope


class Trial:
    """One call of the function of a search. Each rank of the block gets a trial with the same number and parameters.

    Attributes:
        number: The number of the trial, from 0.
        params: The hyperparameters by name, without those whose conditions do not hold.
        device: What this rank is to compute on. `nnlo.init` and `nnlo.fit` use it by default.

    Example:
        >>> def objective(trial):
        ...     return (trial.params["x"] - 2) ** 2
        >>> nnlo.search(objective, {"x": [1, 2, 3]}).best_params
        {'x': 2}
    """

    def __init__(self, number: int, params: dict[str, Any], scope: TrialScope, reports: Reports) -> None:
        self.number = number
        self.params = params
        self.device = torch.device(scope.device)
        self._scope = scope
        self._reports = reports

    def __repr__(self) -> str:
        return f"Trial(number={self.number}, params={self.params})"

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

    def report(self, value: SupportsFloat | Mapping[str, Any], step: int | None = None) -> None:
        """Report the result of an epoch. Call this on all ranks of the block, or on the first, whose value counts.

        Args:
            value: The figure of merit, or a dict of numbers of which `figure_of_merit` names one.
            step: If this step has been reported before, the call is skipped, as in Optuna. Pruners compare trials
                after the same number of reports, whatever their steps.

        Raises:
            TrialPruned: If the trial is to stop. Let this leave the function.
        """
        self._reports.add(value, step)

    # For functions that were written for Optuna.

    def should_prune(self) -> bool:
        """Whether `report` has raised TrialPruned."""
        return self._reports.is_stopped

    def suggest_float(self, name: str, low: float, high: float, *, step: float | None = None, log: bool = False) -> Any:
        """`params[name]`. The space decides how it is drawn. Raises OptionsError unless it lies in the range."""
        return self._read_number(name, float(low), float(high), "log" if log else step)

    def suggest_int(self, name: str, low: int, high: int, step: int = 1, log: bool = False) -> Any:
        """Like `suggest_float`, for a whole number."""
        return self._read_number(name, int(low), int(high), "log" if log else None if step == 1 else step)

    def suggest_categorical(self, name: str, choices: Sequence[Any]) -> Any:
        """`params[name]`. Raises OptionsError unless it is among the choices."""
        return self._read(name, list(choices), name in self.params and self.params[name] in choices)

    def _read_number(self, name: str, low: float, high: float, scale: object) -> Any:
        value = self.params.get(name)
        fits = isinstance(value, int | type(low)) and low <= value <= high
        return self._read(name, (low, high) if scale is None else (low, high, scale), fits)

    def _read(self, name: str, entry: object, fits: bool) -> Any:
        if not fits:
            problem = f"is {self.params[name]!r}" if name in self.params else "is not among this trial's parameters"
            raise OptionsError(f"{name} {problem}: write {name!r}: {entry!r} in the space")
        return self.params[name]
