"""The options in an experiment's file: those of the experiment itself, and those of its trainings."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from nnlo.algos import MODES
from nnlo.errors import OptionsError
from nnlo.manager import MPIManager
from nnlo.model import load_model
from nnlo.options import Options, build_options, fields_of, option, unwrap_optional
from nnlo.resolve.data_lists import with_test_files
from nnlo.resolve.defaults import resolve_layers
from nnlo.resolve.held_out import HeldOutFiles
from nnlo.resolve.training import ResolvedConfig, build_manager, training_options
from nnlo.training.config.core import ModelArguments, OptimizerArguments, modes_with_option

EVALUATE_ON = ("validation", "train")
PLOT_LAYOUTS = ("together", "separate")
INTERVAL = re.compile(r"[1-9]\d*( rounds?)?")
#: Options of training that an experiment's runs cannot have, since their results go to the experiment's own folder.
EXCLUDED_OPTIONS = (
    "output", "trial_name", "overwrite", "checkpoint", "restore", "record", "replay", "config", "evaluate", "csv",
    "jsonl", "save_best", "dry_run", "check_data", "predict", "snapshots_per_epoch",
)  # fmt: skip
OPTIMIZER_OPTIONS = ("optimizer", "lr", "momentum")


@dataclass(frozen=True, kw_only=True)
class ExperimentOptions(Options):
    """The options of an experiment itself, as opposed to those of its trainings."""

    name: str | None = option(
        None, help="name of the experiment, used in the output folder's name (default the file's name)"
    )
    folder: Path = option(Path("experiments"), help="where to create the output folder")
    time_in_name: bool = option(False, help="put the time of day into the output folder's name, after the date")
    virtual: bool = option(False, help="run in one process, on the virtual clock")
    solo: bool = option(False, help="also train each worker alone on its own samples, and one process on all of them")
    evaluate_on: str = option("validation", help="the samples to validate on", choices=lambda: EVALUATE_ON)
    evaluate_every: str | None = option(
        None, help="batches between two validations, or as '20 rounds' (default an epoch)"
    )
    show: tuple[str, ...] = option((), help="metrics in the table and in plots (default all)", metavar="NAME,...")
    keep_batches: bool = option(False, help="keep the loss and metrics of each update as well")
    writeout: bool = option(True, help="write files besides printing the table")
    verbose: bool = option(False, help="show the progress of each run")
    figures: str = option(
        "together", help="one plot per metric, or also a separate plot for each axis", choices=lambda: PLOT_LAYOUTS
    )

    def check(self) -> None:
        if self.evaluate_every is not None and not INTERVAL.fullmatch(self.evaluate_every):
            value = self.evaluate_every
            raise OptionsError(f"--evaluate-every must be batches, such as 100, or '20 rounds', not {value!r}")

    def batches_between(self, round_batches: int) -> int | None:
        """The number of batches between validations, given that of a round; None to validate only after each epoch."""
        if self.evaluate_every is None:
            return None
        number, _, unit = self.evaluate_every.partition(" ")
        return int(number) * (round_batches if unit else 1)


_EXPERIMENT_OPTIONS = {"costs", "landscape", "lidar"}.union(field.name for field in fields_of(ExperimentOptions))


class RunFactory:
    """Checks the options of runs and builds their managers as TrainingDriver does, except for EXCLUDED_OPTIONS."""

    def __init__(self) -> None:
        self._option_set = training_options()

    def check_option(self, name: str, value: Any) -> Any:
        """The value converted to the type of the option. Raises OptionsError."""
        if name in EXCLUDED_OPTIONS:
            raise OptionsError(f"'{name}' does not apply to an experiment, whose runs all write to its folder: drop it")
        if name in _EXPERIMENT_OPTIONS and self._option_set.field(name) is None:
            raise OptionsError(f"{name} is the same for all runs: move it to 'experiment'")
        checked = self._option_set.checked({name: value})
        if name not in checked:
            own = ", ".join(f"{key}: {setting}" for key, setting in checked.items())
            raise OptionsError(f"'{name}' is a name for the command line: {f'write {own}' if own else 'drop it'}")
        return checked[name]

    def can_sweep(self, name: str) -> bool:
        """Whether a list stands for several values of the option, because a single value is never a list."""
        hint = self._option_set.hint(name)
        return hint is not None and unwrap_optional(hint)[0] not in (tuple, list)

    def mode_independent_options(self, options: Mapping[str, Any], has_data: bool = False) -> dict[str, Any]:
        """The options without the mode and those that only some modes read, with the optimizer settings in effect.

        has_data: whether the experiment brings the data, so that none are looked for.
        """
        common = {name: value for name, value in options.items() if name != "mode" and not modes_with_option(name)}
        config = self._without_data(options) if has_data else ResolvedConfig.of(self._option_set, options)
        if MODES[config.training.mode].votes:
            config = config.with_options(self._option_set, common)
        optimizer = build_options(OptimizerArguments, *config.layers)
        return common | {name: value for name in OPTIMIZER_OPTIONS if (value := getattr(optimizer, name)) is not None}

    def build_manager(
        self, options: Mapping[str, Any], comm: Any, datasets: tuple[Any, Any] | None = None, **changes: Any
    ) -> MPIManager:
        """Build the manager of a training on `comm`; `changes` override its arguments. Raises OptionsError.

        datasets: the training and validation data, in place of those that the options or the model name.
        """
        config = datasets and replace(self._without_data(options), train_set=datasets[0], val_set=datasets[1])
        return build_manager(self._option_set, options, comm, config, **changes)

    def find_test_files(self, options: Mapping[str, Any]) -> HeldOutFiles | None:
        """The test data that the options name; None if there are none. Raises OptionsError."""
        options = with_test_files(options)
        if options.get("test_data") is None:
            return None
        return HeldOutFiles(self._option_set, options, ResolvedConfig.of(self._option_set, options))

    def _without_data(self, options: Mapping[str, Any]) -> ResolvedConfig:
        source = load_model(build_options(ModelArguments, options).model)
        return ResolvedConfig(source, None, None, {}, resolve_layers(self._option_set, source, {}, options))
