"""Turns a point of a search space into the options of its trial."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any

from nnlo.errors import OptionsError
from nnlo.optim.spec import takes_setting
from nnlo.optimize.training.names import SearchedNames
from nnlo.optimize.trial import Parameters
from nnlo.options import build_options, unwrap_optional
from nnlo.resolve.compiled import OPTIMIZER_OPTIONS, select_compiled_optimizer
from nnlo.resolve.fit import plain_options
from nnlo.resolve.option_set import OptionSet
from nnlo.resolve.training import ResolvedConfig
from nnlo.training.config.applicable import drop_inapplicable, warn_of_dropped_optimizer
from nnlo.training.config.core import DataArguments, TrainingArguments

#: Options whose value decides which other options have an effect.
SELECTOR_OPTIONS = ("mode", "optimizer", "graph", "schedule")


@dataclass(frozen=True)
class TrialOptions:
    """Builds the options of the trials of a search.

    Attributes:
        option_set: Declares the options.
        shared: The model, the data and the training options that all trials share.
        names: What the names of the space set.
        keeps_options: Whether a searched name such as batch stays an option if the model takes it.
        selects_compiled: Whether options that name no optimizer get that of a Keras model's `compile()`.
    """

    option_set: OptionSet
    shared: ResolvedConfig
    names: SearchedNames
    _: KW_ONLY
    keeps_options: bool = True
    selects_compiled: bool = False

    def list_kept_options(self) -> dict[str, str]:
        """The searched parameters of the model that also set an option of the training, each with that option."""
        kept = self.names.find_kept_options() if self.keeps_options else {}
        return {name: option for name, option in kept.items() if not self.find_refusal(name, option)}

    def find_refusal(self, name: str, option: str) -> str | None:
        """Why one of KEPT_OPTIONS cannot have the values of a searched name; None if it can."""
        space = self.names.space
        try:
            for value in space.by_name[name].grid(2):
                checked = self._check_searched({option: space.decode({name: value})[name]})
                for section in (DataArguments, TrainingArguments):
                    build_options(section, plain_options(checked), *self.shared.layers)
        except OptionsError as error:
            return str(error)
        return None

    def build(self, parameters: Parameters, binds: bool = True) -> dict[str, Any]:
        """The user's options, updated with a trial's hyperparameters, without those that the trial does not read.

        By default a trial has a checkpoint after every epoch, so that a killed search loses only the running epochs.
        `binds` fills in the searched arguments of the options that are functions, which needs a whole point.
        """
        values = self.names.decode(parameters)
        arguments = self.names.function_arguments(parameters)
        for name in values.keys() - set(self.names.source.parameters):
            is_option = self.names.find_setting(name) is None
            is_for_other_trials = not is_option and self.names.find_takers(name) - {"optimizer"}
            if arguments.withholds(name) or is_for_other_trials:
                del values[name]
        settings = {name: setting for name in values if (setting := self.names.find_setting(name))}
        searched = {name: value for name, value in values.items() if name not in settings}
        for name, option in self.list_kept_options().items():
            if values.get(name) is not None:
                searched[option] = values[name]
        searched = self._check_searched(searched)
        fallbacks = self.names.fallbacks
        given = {name: value for name, value in self.names.options.items() if name not in fallbacks}
        options = {"checkpoint_interval": 1, "model_params": {}, **given, **searched}
        if self.selects_compiled and not options.keys() & OPTIMIZER_OPTIONS:
            options |= select_compiled_optimizer(self.resolve(options).training.mode)
        for option in searched.keys() & {"model_params", "optimizer_params"}:
            options[option] = {**self.names.options.get(option, {}), **searched[option]}
        for name, (option, key) in settings.items():
            if (
                option == "optimizer_params"
                and "optimizer" in searched
                and not takes_setting(options["optimizer"], key)
            ):
                continue
            if option not in options:  # the other settings remain those that the model suggests
                layers = self.resolve(options).layers
                options[option] = next((layer[option] for layer in layers if option in layer), {})
            options[option] = {**options[option], key: values[name]}
        options = self._drop_unread(options, [name for name in SELECTOR_OPTIONS if name in searched])
        warn_of_dropped_optimizer(given, options)
        if binds:
            options |= {name: function for name, function in arguments.bind_options().items() if name in options}
        return options

    def build_unbound(self, parameters: Parameters) -> dict[str, Any]:
        """The options of a point that may be incomplete, for checks. They lack a loss that takes searched values."""
        options = self.build(parameters, binds=False)
        if any("loss" in self.names.find_takers(name) for name in self.names.space.names):
            options.pop("loss", None)
        return options

    def _check_searched(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Convert and check the options that a point of the space sets. Raises OptionsError."""
        values = dict(options)
        for name in filter(self.option_set.field, options):
            kind, is_optional = unwrap_optional(self.option_set.hint(name))
            if options[name] is None and kind is tuple and not is_optional:  # as for class_weights in `nnlo.search`
                values[name] = ()
        return self.option_set.checked(values, "the search space")

    def _drop_unread(self, options: Mapping[str, Any], searched: Sequence[str]) -> dict[str, Any]:
        """The options without those that a trial's value of a `searched` option leaves without effect."""
        return drop_inapplicable(options, options, searched)

    def resolve(self, options: Mapping[str, Any]) -> ResolvedConfig:
        """The model and the data of the search, with the options of a trial. Raises OptionsError."""
        return self.shared.with_options(self.option_set, options)
