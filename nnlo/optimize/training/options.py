"""Turns a point of a search space into the options of its trial."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Any

from nnlo.algos import MODES
from nnlo.errors import OptionsError
from nnlo.optim.spec import SETTINGS_WITH_FLAG, takes_setting
from nnlo.optimize.training.names import SearchedNames
from nnlo.optimize.trial import Parameters
from nnlo.options import build_options, unwrap_optional
from nnlo.resolve.defaults import OPTIMIZER_OPTIONS, optimizes_on_workers, select_compiled_optimizer
from nnlo.resolve.fit import plain_options
from nnlo.resolve.option_set import OptionSet
from nnlo.resolve.training import ResolvedConfig
from nnlo.training.config.applicable import drop_inapplicable, warn_of_dropped_optimizer
from nnlo.training.config.core import DataArguments, TrainingArguments, modes_with_option

#: Options whose value decides which other options have an effect.
SELECTOR_OPTIONS = ("mode", "optimizer", "worker_optimizer", "graph", "schedule")
#: Options of a mode, each with the other options whose values may leave it without effect.
_DEPENDS_ON = {
    **dict.fromkeys(("local_lr", "post_local_from"), ("sync_every",)),
    **dict.fromkeys(("staleness", "max_staleness", "delay_compensation"), ("synchronous",)),
    **dict.fromkeys(("aggregate", "backup_workers"), ("synchronous",)),
    **dict.fromkeys(("elastic_lr", "elastic_momentum"), ("worker_optimizer",)),
    "nesterov_outer": ("outer_momentum",),
    "error_feedback": ("compress",),
    "bucket_mib": ("sync_every", "compress", "error_feedback"),
}


@dataclass(frozen=True)
class TrialOptions:
    """Builds the options of the trials of a search.

    Attributes:
        shared: The model, the data and the training options that all trials share.
        selects_compiled: Whether options that name no optimizer get that of a Keras model's `compile()`.
    """

    option_set: OptionSet
    shared: ResolvedConfig
    names: SearchedNames
    _: KW_ONLY
    selects_compiled: bool = False

    def list_kept_options(self) -> dict[str, str]:
        """The searched parameters of the model that also set an option of the training, each with that option."""
        kept = self.names.find_kept_options()
        return {name: option for name, option in kept.items() if self._fits_option(name, option)}

    def find_largest_batch(self) -> int | None:
        """The largest searched batch size, in which all trials validate; None if no size is searched.

        A summed or a contrastive loss compares only at one size. With the largest, no validation takes more steps.
        """
        names = {name: name for name in self.names.space.names if not self.names.find_setting(name)}
        names |= {option: name for name, option in self.list_kept_options().items()}
        if "batch" not in names:
            return None
        sizes = self._list_values(names["batch"], "batch")
        return max((size for size in sizes if isinstance(size, int)), default=None)

    def _fits_option(self, name: str, option: str) -> bool:
        """Whether one of KEPT_OPTIONS can have the values of a searched name."""
        space = self.names.space
        try:
            for value in space.by_name[name].grid(2):
                checked = self._check_searched({option: space.decode({name: value})[name]})
                for section in (DataArguments, TrainingArguments):
                    build_options(section, plain_options(checked), *self.shared.layers)
        except OptionsError:
            return False
        return True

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
            is_for_searched_optimizer = option == "optimizer_params" and "optimizer" in searched
            if is_for_searched_optimizer and not takes_setting(options["optimizer"], key):
                continue
            if option not in options:  # the other settings remain those that the model suggests
                layers = self.resolve(options).layers
                options[option] = next((layer[option] for layer in layers if option in layer), {})
            options[option] = {**options[option], key: values[name]}
        options = self._drop_unread(options, [name for name in SELECTOR_OPTIONS if name in searched])
        options = self._drop_without_effect(options, searched)
        for selector in searched.keys() & options.keys() & {"optimizer", "worker_optimizer"}:
            options = self._drop_settings_of_others(options, selector)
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

    def _list_values(self, name: str, option: str | None = None) -> list[Any]:
        """The choices of a searched name, or the ends of its range, as values of `option`, by default its own."""
        dimension = self.names.space.by_name[name]
        option = option or name
        return [self._check_searched({option: dimension.decode(value)}).get(option) for value in dimension.grid(2)]

    def _drop_without_effect(self, options: Mapping[str, Any], searched: Collection[str]) -> dict[str, Any]:
        """The options without those of the mode that only other values of a `searched` option give an effect.

        An option that no value gives an effect stays, to be refused.
        """
        kept = dict(options)
        for name in options.keys() & _DEPENDS_ON.keys():
            for other in _DEPENDS_ON[name]:
                may_drop = name not in searched or other in SELECTOR_OPTIONS  # else it needs a `when`
                if not (may_drop and other in searched and other in options):
                    continue
                fits = partial(_go_together, name, options[name], other)
                if not fits(options[other]) and any(map(fits, self._list_values(other))):
                    kept.pop(name, None)
        return kept

    def _drop_settings_of_others(self, options: Mapping[str, Any], selector: str) -> dict[str, Any]:
        """The options without the settings that this trial's optimizer lacks, and another searched one has."""
        optimizer = options[selector]
        if optimizer is None:
            return dict(options)
        others = [one for one in self._list_values(selector) if one is not None]

        def is_of_others(setting: str) -> bool:
            return not takes_setting(optimizer, setting) and any(takes_setting(one, setting) for one in others)

        groups = {f"{selector}_params"}
        if optimizes_on_workers({"mode": options.get("mode") or self.shared.training.mode}):  # one optimizer gets both
            groups = {"optimizer_params", "worker_optimizer_params"}
        kept = dict(options)
        for name, value in options.items():
            if name in groups and value:
                kept[name] = {key: item for key, item in value.items() if not is_of_others(key)}
            elif name in SETTINGS_WITH_FLAG and "optimizer_params" in groups and is_of_others(name):
                del kept[name]
        return kept

    def resolve(self, options: Mapping[str, Any]) -> ResolvedConfig:
        """The model and the data of the search, with the options of a trial. Raises OptionsError."""
        return self.shared.with_options(self.option_set, options)


def _go_together(name: str, value: Any, other: str, other_value: Any) -> bool:
    """Whether a mode that has both options accepts these values of them."""
    modes = [mode for mode in modes_with_option(name) if mode in modes_with_option(other)]
    try:
        build_options(MODES[modes[0]].options, plain_options({name: value, other: other_value}))
    except OptionsError:
        return False
    return True
