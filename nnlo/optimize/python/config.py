"""Turns the arguments of `nnlo.search` into a search, whose trials are built as `fit` builds its training."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.data import DataLoader

from nnlo.adapter import WrappedOptimizer, adapter_of, as_optimizer_function, is_keras, keras_adapter, restores_weights
from nnlo.data.datasets.order_digest import fingerprint
from nnlo.errors import OptionsError, describe_error
from nnlo.logs import LOG
from nnlo.manager import MPIManager
from nnlo.model.losses import LOSSES
from nnlo.model.manual.trial import takes_optimizers
from nnlo.model.scores.trained_loss import LossKind
from nnlo.model.spec import ModelSpec
from nnlo.model.weight_files import (
    find_provenance,
    get_trained_loss,
    get_trained_names,
    load_stored_state,
    set_trained_loss,
    set_trained_names,
)
from nnlo.optimize.arguments import SearchArguments
from nnlo.optimize.config import YIELDING_OPTIONS, SearchConfig
from nnlo.optimize.files import read_search_to_resume
from nnlo.optimize.objective import UNNAMED, attach_modes
from nnlo.optimize.pruners import PRUNERS
from nnlo.optimize.searchers.optuna import GivenSampler
from nnlo.optimize.space import Space
from nnlo.optimize.space_file import ALIASES, as_space
from nnlo.optimize.training.costs import CostFunction, refuse_taken_names
from nnlo.optimize.training.names import SearchedNames
from nnlo.optimize.training.options import TrialOptions
from nnlo.optimize.training.shared_objects import ModelParts, SharedObjects, separate_model
from nnlo.optimize.training.space_checks import list_probe_points
from nnlo.optimize.training.stored import SEED_OF_BUILD
from nnlo.optimize.trial import Parameters
from nnlo.options import build_options, to_plain_value
from nnlo.resolve.defaults import optimizes_on_workers
from nnlo.resolve.fit import (
    OBJECT_KEYWORDS,
    build_fit_manager,
    check_keywords,
    check_model,
    check_values,
    plain_options,
    resolve_fit,
)
from nnlo.resolve.option_set import OptionSet
from nnlo.resolve.training import ResolvedConfig, training_sections
from nnlo.runtime.forks import EndForks
from nnlo.runtime.rng import RngState
from nnlo.runtime.scoped import collect_afterwards, collect_now
from nnlo.runtime.watchdog import Hung
from nnlo.storage.io.weights import recall_training, remember_training
from nnlo.storage.provenance import list_layers, spell_value
from nnlo.tensors.named import list_persistent_buffers
from nnlo.training.config.core import TrainingArguments
from nnlo.training.seeds import JobSeeds, read_script_seed, seed_construction
from nnlo.training.stopping import EarlyStopping

#: Options of `fit` for files that are named after one training.
FILE_OPTIONS = (
    *("csv", "jsonl", "tensorboard", "save_best", "snapshots_per_epoch"),
    *("export", "export_inputs", "timeline", "record", "replay"),
)
#: What the workers' optimizer takes over, in modes that have no other.
_WORKER_SETTINGS = ("optimizer", "lr", "momentum", "weight_decay", "optimizer_params")
_DIRECTIONS = {"minimize": "min", "maximize": "max", "min": "min", "max": "max"}


def search_options() -> OptionSet:
    """The options of a search and of its trials."""
    return OptionSet([SearchArguments, *training_sections()], "OptimizationDriver --help-all")


@dataclass(frozen=True)
class PythonTrialOptions(TrialOptions):
    """Builds options that may be objects, as `fit` takes them. `is_compiled`: the model brings its own optimizer."""

    is_compiled: bool

    def _check_searched(self, options: Mapping[str, Any]) -> dict[str, Any]:
        return check_values(self.option_set, options, "the search space")

    def _drop_unread(self, options: Mapping[str, Any], searched: Sequence[str]) -> dict[str, Any]:
        plain = plain_options(options)
        kept = super()._drop_unread(plain, searched)
        if optimizes_on_workers(plain):
            settings = {name: plain[name] for name in _WORKER_SETTINGS if name in plain}
            kept = {name: value for name, value in kept.items() if name not in settings}
            kept |= super()._drop_unread(settings, searched)
        return {name: value for name, value in options.items() if name not in plain} | kept

    def resolve(self, options: Mapping[str, Any]) -> ResolvedConfig:
        return resolve_fit(self.option_set, options, self.names.source, self.is_compiled)


class PythonSearchConfig(SearchConfig):
    """The search that a call of `nnlo.search` describes, on one rank. Creating it may raise OptionsError."""

    _has_command = False

    def __init__(
        self,
        build: Callable[..., Any],
        space: Any,
        data: tuple[Any, Any],
        trials: int | None,
        comm: Any,
        keywords: Mapping[str, Any],
    ) -> None:
        if not callable(build) or isinstance(build, nn.Module):
            raise OptionsError(f"build must be a function that returns a new model, not a {type(build).__name__}")
        option_set = search_options()
        self._given_space = check_space(space)
        self._data = data
        self._is_seed_given = keywords.get("seed") is not None
        named = inspect.signature(build).parameters
        is_option = {name: bool(option_set.field(name)) or name in OBJECT_KEYWORDS for name in keywords}
        is_option |= dict.fromkeys(YIELDING_OPTIONS, False)
        fixed = {name: value for name, value in keywords.items() if name in named and not is_option[name]}
        self._fallbacks = {name: keywords[name] for name in self._given_space.names if keywords.get(name) is not None}
        if twice := [name for name in self._fallbacks if not self._given_space.conditions[name]]:
            raise OptionsError(f"{twice[0]} is both in the space and a keyword: drop one, or rename the parameter")
        self._build = partial(build, **fixed)
        taken = {*fixed, *(name for name in self._fallbacks if name in named or not is_option[name])}
        keywords = {name: value for name, value in keywords.items() if name not in taken}
        self._given_costs = _check_costs(keywords.pop("costs", None))
        vars(self._build)["costs"] = self._given_costs or getattr(build, "costs", None)
        source = self._make_source(keywords)
        self._shared = SharedObjects([self._build, *map(keywords.get, ("step", "validation_step", "loss"))])
        limit = option_set.checked(translate_keywords({"trial_timeout": keywords.get("trial_timeout")}, None, "loss"))
        self._look_at_model(source, build_options(SearchArguments, limit).limits.trial_seconds)
        options = check_keywords(
            option_set, translate_keywords(keywords, trials, "val_loss"), "search()", self._is_of_keras
        )
        given = options | {"export_inputs": "export_inputs" in options}  # a tensor has no truth value
        if refused := [name for name in FILE_OPTIONS if given.get(name)]:
            raise OptionsError(
                f"{refused[0]} is for one training: give it to fit(), with the best_params of the search"
            )
        super().__init__(option_set, options, comm, source)
        if self.search.opt_restore and self.folder is None:
            raise OptionsError("opt_restore needs the folder of the search: give checkpoint= or output=")

    def _make_source(self, keywords: Mapping[str, Any]) -> ModelSpec:
        name = getattr(self._build.func, "__name__", "")
        options = {*OBJECT_KEYWORDS, *ALIASES, *self._searchable_options()}
        source = ModelSpec(
            name if name.isidentifier() else "model",
            "build",
            self._build,
            keywords=[name for name in self._given_space.names if not (name in options or "." in name)],
            get_datasets=lambda: self._data,
            training_step=keywords.get("step"),
            validation_step=keywords.get("validation_step"),
        )
        searched = {name: None for name in self._given_space.names if name in source.parameters}
        try:
            inspect.signature(self._build).bind(**searched)
        except TypeError as error:
            raise OptionsError(f"build: {error}: put it into the space, or give it a default") from None
        return source

    def _look_at_model(self, source: ModelSpec, seconds: float) -> None:
        """Build a first model, to learn what kind trials will have. If none can be built, they will report why."""
        self._is_of_keras = False
        self._is_compiled = False
        self._is_trained = False
        self._first_seed: int | None = None
        self._model_summary: dict[str, Any] = {}  # what a resumed search compares of the model
        for parameters in list_probe_points(self._given_space):
            point = self._fallbacks | self._given_space.decode(parameters)
            with suppress(Hung), self._trying_model(seconds):
                self._try_model({name: value for name, value in point.items() if name in source.parameters}, point)
            if self._model_summary:
                return

    def _call_build(self, params: Mapping[str, Any], searched: Mapping[str, Any]) -> Any:
        """`build(**params)`. If `build` misses another of the `searched` values in its **kwargs, it gets that too."""
        state = RngState()
        try:
            with EndForks():
                return self._build(**params)
        except KeyError as error:
            kinds = {parameter.kind for parameter in inspect.signature(self._build).parameters.values()}
            missed = {name: value for name, value in searched.items() if error.args == (name,) and name not in params}
            if not (missed and inspect.Parameter.VAR_KEYWORD in kinds):
                raise
        state.restore()
        return self._call_build({**params, **missed}, searched)

    def _try_model(self, params: Mapping[str, Any], searched: Mapping[str, Any]) -> None:
        try:
            with RngState():
                seed_construction(TrainingArguments.seed)  # which `read_script_seed` does not take for the user's
                built = self._call_build(params, searched)
                self._first_seed = read_script_seed()
        except Exception:
            return
        model = check_model(built)
        self._shared.note_outputs(model)
        self._is_of_keras = adapter_of(model).is_keras
        self._is_compiled = adapter_of(model).compiled.get("optimizer") is not None
        self._is_trained = bool(recall_training(model))
        summary: dict[str, Any] = {f"layer {number}": layer for number, layer in enumerate(list_layers(model))}
        summary["the number of weights"] = sum(one.numel() for one in model.parameters() if not is_lazy(one))
        for name, value in adapter_of(model).compiled.items():
            summary[f"the {name} of compile()"] = _describe(value)
        self._model_summary = summary

    # Where Python can give more than a command line.

    def _read_space(self) -> Space:
        return self._given_space

    def _searchable_options(self) -> set[str]:
        return super()._searchable_options() | {"step", "validation_step", "scheduler", "callbacks"}

    @property
    def _names(self) -> SearchedNames:
        known = self.space.names
        fallbacks = {name if name in known else ALIASES[name]: value for name, value in self._fallbacks.items()}
        return replace(super()._names, keywords=fallbacks)

    @property
    def trial_options(self) -> TrialOptions:
        return PythonTrialOptions(self._option_set, self.resolved, self._names, self._is_compiled)

    def _resolve_shared(self, source: ModelSpec | None) -> ResolvedConfig:
        assert source is not None
        return resolve_fit(self._option_set, self._options, source, self._is_compiled)

    def _find_costs(self, measured: Collection[str]) -> dict[str, CostFunction]:
        refuse_taken_names(self._given_costs, measured)
        return super()._find_costs(measured)

    def _choose_costs(self) -> dict[str, CostFunction]:
        return self._given_costs or super()._choose_costs()

    def _may_measure_more(self) -> bool:
        has_step = any(name in self._options or name in self._given_space.names for name in ("step", "validation_step"))
        return has_step or self._is_of_keras or "metrics" in self._given_space.names

    def _may_start_trained(self) -> bool:
        return self._is_trained or super()._may_start_trained()

    def _may_be_of_keras(self) -> bool:
        return self._is_of_keras

    def _build_probe(self, point: Parameters) -> nn.Module:
        searched = self.spell_as_given(self._names.decode(point))
        return check_model(self._call_build(self.trial_options.build(point, binds=False)["model_params"], searched))

    def _stops_early(self, space: Space) -> bool:
        callbacks = _as_list(self._options.get("callbacks"))
        if any(map(restores_weights, callbacks)):  # such trials end with a good epoch
            return False
        has_callback = any(isinstance(one, EarlyStopping) or is_keras(one, "EarlyStopping") for one in callbacks)
        return has_callback or "early_stopping" in self._options or super()._stops_early(space)

    def spell_as_given(self, parameters: Mapping[str, Any]) -> dict[str, Any]:
        """Parameters by the names that the user's space has for them, such as learning_rate for lr."""
        given = {ALIASES[name]: name for name in self._given_space.names if name not in self.space.names}
        return {given.get(name, name): value for name, value in parameters.items()}

    # The seed.

    def choose_seed(self, script_seed: int | None) -> int | None:
        """The option `seed`: the given one, else that of the search to resume, else the script's; None to omit it."""
        stored = read_search_to_resume(self.folder) if self.folder and self.search.opt_restore else None
        default = stored.settings.get("training", {}).get("seed") if stored else script_seed or None
        seed: int | None = self._options.get("seed", default)
        return seed

    def set_seed(self, seed: int) -> None:
        """Give all trials this seed; call this before `build_plan`."""
        self._options["seed"] = seed
        self.resolved = self._resolve_shared(self.source)

    def _takes_seed_of_build(self) -> bool:
        """As `fit` does, unless there is a `seed`. All folds of a trial need one seed, whichever rank builds them."""
        if self._resumed_settings is not None:
            return SEED_OF_BUILD in self._resumed_settings
        return not self._is_seed_given and self.search.n_fold == 1

    def _choose_split_seed(self) -> int:
        """The seed that `build` has set for the first model, if that counts, so that `fit` can repeat a trial."""
        if self._first_seed is not None and self._takes_seed_of_build():
            return self._first_seed
        return super()._choose_split_seed()

    def follow_rank_zero(self, comm: Any) -> None:
        super().follow_rank_zero(comm)
        if self.blocks is not None:  # `build` may seed each rank differently, and rank 1 is the first to train
            self._first_seed = comm.bcast(self._first_seed, root=1)

    # Trials.

    def _build_model(self, parameters: Parameters, options: Mapping[str, Any]) -> nn.Module:
        """A new model for the options of a trial, and from its seed."""
        seed_construction(options.get("seed", TrainingArguments.seed))
        searched = self.spell_as_given(self._names.decode(parameters))
        return check_model(self._call_build(options["model_params"], searched))

    def restore_objects(self) -> None:
        """Undo what the last trial has changed in the user's objects, such as callbacks, shared layers and the data."""
        self._shared.restore()
        self._data_state.restore()

    def _own_options(self, parameters: Parameters) -> dict[str, Any]:
        """The options of a trial, with a Keras optimizer of its own, since such an object serves only one model."""
        options = self.trial_options.build(parameters)
        for name in options.keys() & {"optimizer", "worker_optimizer"}:
            if isinstance(options[name], WrappedOptimizer):
                given = options[name].optimizer
                options[name] = as_optimizer_function(type(given).from_config(given.get_config()))
        return options

    def _create_manager(self, comm: Any, parameters: Parameters, overrides: Mapping[str, Any]) -> MPIManager:
        trial_options = self._own_options(parameters)
        model = self._build_model(parameters, trial_options)
        follows_build = self._takes_seed_of_build() and "seed" not in parameters
        seed_of_build = read_script_seed()
        if follows_build and seed_of_build is not None:  # the trial is then a call of `fit` without a seed
            trial_options.pop("seed", None)
        del trial_options["model_params"]
        names = ("callbacks", "loss", "metrics", "step", "validation_step", "early_stopping", "target_metric")
        objects = [item for name in names for item in _as_list(trial_options.get(name))]
        objects += [item.func for item in objects if isinstance(item, partial)]
        loaders = [part for part in self._data if isinstance(part, DataLoader)]
        samples = [*(loader.dataset for loader in loaders), *(item for part in self._data for item in _as_list(part))]
        self._shared.save([adapter_of(model).model, *objects], samples)
        data = (self._data[0], None) if self.search.n_fold > 1 else self._data
        manager = build_fit_manager(self._option_set, trial_options, model, data, comm, **overrides)
        if follows_build:  # `build` may seed each rank differently, and rank 0's seed counts for a script
            seed = manager.job.seed if seed_of_build is None else seed_of_build
            manager.job = replace(manager.job, seeds=JobSeeds(seed, seed, is_from_script=True))
        return manager

    def build_best_model(self, parameters: Parameters, weights: dict[str, Any]) -> Any:
        """The user's model for `parameters`, in eval mode, with the `state_dict` `weights` and no shared layers."""
        with collect_afterwards():
            try:
                return self._build_separate_model(parameters, weights)
            finally:
                self._shared.restore()

    def _build_separate_model(self, parameters: Parameters, weights: dict[str, Any]) -> Any:
        options = self._own_options(parameters)
        self._shared.begin_trial()
        first_parts = ModelParts(self._build_model(parameters, options))  # what two models have in common is shared
        self._shared.begin_trial()
        collect_now()
        module = self._build_model(parameters, options)
        shared = first_parts.find_shared(module)
        self._shared.save(shared)
        buffers = list_persistent_buffers(module)  # files from before 0.14.0 do not name the resized ones
        load_stored_state(module, weights, Path("best_weights.pt"), varying=buffers)
        remember_training(module, find_provenance(weights))
        if (trained := get_trained_loss(module)).is_users:  # the weights know only its name
            step = options.get("validation_step") or options.get("step")
            function = step if trained.kind is LossKind.STEP else options.get("loss")
            if not takes_optimizers(step):  # an evaluation has no optimizers to give it
                set_trained_loss(module, replace(trained, function=function))
        if adapter_of(module).is_keras:
            algo = self.trial_options.resolve(options).algo()
            optimizer = algo.algorithm.worker_optimizer or algo.optimizer
            loss = _as_keras_loss(options.get("loss"))
            if algo.is_optimizer_chosen or loss is not None:
                keras_adapter().compile_as_trained(adapter_of(module).model, optimizer, loss)
        try:
            model = separate_model(module.eval(), shared)
        except Exception as error:
            LOG.warning(
                "the layers that all trials share cannot be copied (%s), so they keep the weights of best_model: "
                "create them in build",
                describe_error(error),
            )
            self._shared.keep_changes()
            return adapter_of(module).unwrap()
        set_trained_names(check_model(model), get_trained_names(module))  # the model may be a copy
        set_trained_loss(check_model(model), get_trained_loss(module))
        return model

    # The whole search.

    @property
    def folder(self) -> Path | None:
        return super().folder if self._options.keys() & {"output", "checkpoint"} else None

    def _stored_options(self) -> dict[str, Any]:
        options = {name: _describe(self._options[name]) for name in super()._stored_options()}
        options |= _describe(self._fallbacks)
        for name, part in zip(("train_data", "val_data"), self._data, strict=True):
            if isinstance(part, DataLoader):  # what a resumed search compares of it, besides its samples
                batches = part.batch_sampler
                options[name] = {key: _describe(getattr(batches, key, None)) for key in ("batch_size", "drop_last")}
                options[name]["sampler"] = type(getattr(batches, "sampler", batches)).__name__
        return options | {"model": self._model_summary}


def _as_list(value: Any) -> list[Any]:
    """The items of a list, a tuple or a dict; any other value as the only item."""
    if isinstance(value, Mapping):
        return list(value.values())
    return list(value) if isinstance(value, list | tuple) else [value]


def _as_keras_loss(loss: Any) -> Any:
    """The loss if it means the same to Keras; else None. By name, nnlo's losses for classes take other labels."""
    if isinstance(loss, str):
        return loss if loss in LOSSES and not LOSSES[loss].classifies else None
    return loss if is_keras(loss, "Loss") or str(getattr(loss, "__module__", "")).startswith("keras.") else None


def _describe(value: Any) -> Any:
    """An option for the journal. An object stands there as its name, with the plain arguments that it was made with."""
    if isinstance(value, WrappedOptimizer):
        return _describe(value.optimizer)
    if value is None or isinstance(value, int | float | str | Path):
        return to_plain_value(value)
    if isinstance(value, Mapping):
        return {str(key): _describe(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_describe(item) for item in value]
    if isinstance(value, Tensor | np.ndarray):
        return f"<checksum {fingerprint(value)[0]:.5g}>"
    if isinstance(value, partial):
        return [_describe(value.func), _describe(value.keywords)]
    if inspect.isroutine(value) or inspect.isclass(value):
        return spell_value(value)
    arguments = {name: getattr(value, name, None) for name in inspect.signature(type(value).__init__).parameters}
    if is_keras(value, "BaseOptimizer"):
        arguments = value.get_config() | {"name": None}
    plain = (f"{name}={_describe(item)}" for name, item in arguments.items() if isinstance(item, int | float | Tensor))
    return f"{type(value).__name__}({', '.join(plain)})"


def check_space(space: Any) -> Space:
    """The argument `space` as a Space. Raises OptionsError."""
    if not isinstance(space, Mapping | Sequence | Space) or isinstance(space, str):
        raise OptionsError(f"space must be a dict such as {{'lr': (1e-4, 0.1, 'log')}}, not {space!r:.60}")
    return as_space(space)


def _check_costs(costs: Any) -> dict[str, Any]:
    """The keyword `costs` as a dict of functions by their names. Raises OptionsError."""
    if costs is None:
        return {}
    if not isinstance(costs, Mapping) or not all(isinstance(name, str) and callable(costs[name]) for name in costs):
        raise OptionsError(f"costs must be a dict of functions, such as {{'flops': count_flops}}, not {costs!r:.60}")
    return dict(costs)


def translate_keywords(keywords: Mapping[str, Any], trials: int | None, default_figure: str) -> dict[str, Any]:
    """Translate the keywords of `nnlo.search` that OptimizationDriver has in another form.

    `trials` becomes num_iterations, `direction` goes into the objectives, and seconds become text. Raises OptionsError.
    """
    options = dict(keywords)
    for name in ("search_space", "model"):
        if name in options:
            raise OptionsError(f"search() has no option {name}: give `build` and `space` as its first arguments")
    for name in ("timeout", "trial_timeout"):
        if isinstance(options.get(name), int | float):
            options[name] = f"{options[name]:f}s"
    if not isinstance(options.get("pruner"), str | None):
        raise OptionsError(f"pruner takes a name, not an object: give one of {', '.join(PRUNERS)}")
    if not isinstance(options.get("optuna_sampler"), str | None):
        options["optuna_sampler"] = GivenSampler(options["optuna_sampler"])
        options["hyper_opt"] = options.get("hyper_opt") or "optuna"
    for name in ("direction", "directions"):  # Optuna has both
        if (direction := options.pop(name, None)) is not None:
            options |= _add_directions(options, direction, default_figure)
    if trials is None:
        return options
    if "num_iterations" in options:
        raise OptionsError("trials and num_iterations both give the length of the search: drop one")
    options["num_iterations"] = trials
    if options.get("hyper_opt") == "genetic":  # which counts generations
        sizes = build_options(SearchArguments, options)
        options["num_iterations"] = math.ceil(trials / sizes.ga_populations)
    return options


def _add_directions(options: Mapping[str, Any], direction: object, default_figure: str) -> dict[str, Any]:
    """The option that names the objectives, with one direction, or each of a list, written into it."""
    directions = list(direction) if isinstance(direction, list | tuple) else [direction]
    texts = attach_modes(SearchArguments(objectives=options.get("objectives") or ()).objectives)
    figure = str(options.get("figure_of_merit") or default_figure)
    if not texts and len(directions) == 1:
        return {"figure_of_merit": _add_direction("figure_of_merit", figure, directions[0])}
    if not texts and figure == UNNAMED:
        texts = [f"{UNNAMED}_{index}" for index in range(len(directions))]
    if not texts or len(texts) != len(directions):
        raise OptionsError(f"direction={direction!r} does not match objectives={texts}: give as many of each")
    return {"objectives": [_add_direction("objectives", *pair) for pair in zip(texts, directions, strict=True)]}


def _add_direction(option: str, figure: str, direction: object) -> str:
    mode = _DIRECTIONS.get(str(direction))
    if mode is None:
        raise OptionsError(f"direction must be 'minimize' or 'maximize', not {direction!r}")
    name, _, own_mode = map(str.strip, figure.partition(","))
    if own_mode not in ("", mode):
        raise OptionsError(f"direction={direction!r} contradicts {option}={figure!r}: drop one")
    return f"{name},{mode}"
