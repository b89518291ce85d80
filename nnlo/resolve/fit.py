"""Resolves the keywords of `fit`, which may be objects, for one training or for each trial of a search."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from nnlo.adapter import adapter_of, as_optimizer_function, as_torch_module
from nnlo.combinations import SHARDED_FIT, TRIAL_CHECKPOINT, TRIAL_GPUS, refuse
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.batches.own_iterators import read_on_virtual_ranks
from nnlo.data.sample_weights import SampleWeights
from nnlo.errors import OptionsError
from nnlo.manager import MPIManager
from nnlo.manager.manager import keep_warnings
from nnlo.model.label_weights import spell_class_weights
from nnlo.model.spec import ModelSpec
from nnlo.optim.instances import OptimizerInstances
from nnlo.optim.optimizer_set import as_list
from nnlo.optim.spec import check_optimizer
from nnlo.resolve.defaults import give_optimizer_to_workers, optimizes_on_workers, select_compiled_optimizer
from nnlo.resolve.option_set import OptionSet, Values
from nnlo.resolve.training import ResolvedConfig, build_manager
from nnlo.runtime.trial_scope import TrialScope
from nnlo.storage.io.weights import recall_training
from nnlo.tensors.sharded import has_shards
from nnlo.training.config.core import SPLIT_MODE, TrainingArguments, option_names
from nnlo.training.config.devices import AUTO
from nnlo.training.config.weights import ScoreArguments

_NO_MODEL = ": if it is the model of an MPIManager, which only rank 0 has, pass comm.bcast(manager.model)"
_TEST_OPTIONS = sorted(option_names(ScoreArguments))
#: Options of TrainingDriver that name a model or data, or that make it do something other than train.
DRIVER_OPTIONS = ("model_params", "data", "dataset", "evaluate", "predict", "dry_run", "check_data", *_TEST_OPTIONS)
#: Options for which `Algo` and `MPIManager` take objects too.
_ALGO_OBJECTS = ("loss", "metrics")
_MANAGER_OBJECTS = ("schedule", "early_stopping", "target_metric", "train_split", "sample_sizes")
#: Keywords of `fit` that are no options.
OBJECT_KEYWORDS = ("step", "validation_step", "scheduler", "sample_weights", "export_inputs", "callbacks")


def check_model(model: object) -> nn.Module:
    """The model as a torch module. Raises OptionsError."""
    model = as_torch_module(model)
    if not isinstance(model, nn.Module):
        raise OptionsError(f"model must be a torch.nn.Module, not {model!r:.60}{_NO_MODEL if model is None else ''}")
    if isinstance(model, (nn.DataParallel, nn.parallel.DistributedDataParallel)):
        raise OptionsError(f"nnlo distributes the model itself: give model.module, without {type(model).__name__}")
    if has_shards(model):
        refuse(SHARDED_FIT)
    return model


def wrap_instances(keywords: Values, model: nn.Module) -> Values:
    """The keywords with one optimizer function for torch's optimizer and scheduler objects. Raises OptionsError."""
    options = dict(keywords)
    name = "worker_optimizer" if options.get("worker_optimizer") else "optimizer"
    schedulers = as_list(options.pop("scheduler")) if _are_all(options["scheduler"], LRScheduler) else []
    if not (schedulers or _are_all(options.get(name), Optimizer)):
        return keywords
    if schedulers and options.get("lr") is not None:
        raise OptionsError("the scheduler has taken its learning rates from the optimizer: drop --lr")
    return options | {name: OptimizerInstances(options.get(name) or schedulers[0].optimizer, schedulers, model)}


def _are_all(given: object, kind: type) -> bool:
    return bool(given) and all(isinstance(item, kind) for item in as_list(given))


def check_keywords(option_set: OptionSet, keywords: Values, function: str, is_of_keras: bool) -> dict[str, Any]:
    """The result of `check_values` for the keywords of a call of `function`, without those that are None.

    Raises:
        OptionsError: For a keyword that is unknown, or whose value is invalid.
    """
    if refused := [name for name in DRIVER_OPTIONS if name in keywords]:
        fix = "call nnlo.evaluate() afterwards" if refused[0] in _TEST_OPTIONS else "drop it"
        raise OptionsError(f"{refused[0]} is an option of TrainingDriver that {function} does not have: {fix}")
    options = {name: value for name, value in keywords.items() if value is not None}
    if is_of_keras:
        for word, name in (("sample_weight", "sample_weights"), ("class_weight", "class_weights")):
            if word in options and name not in options:
                options[name] = options.pop(word)
    return check_values(option_set, options)


def check_values(option_set: OptionSet, values: Values, origin: str = "") -> dict[str, Any]:
    """Convert and check options. Objects stay as they are, but an optimizer of Keras becomes a function.

    Raises:
        OptionsError: For an invalid value. Its message begins with `origin`.
    """
    plain = plain_options(values)
    objects = {name: value for name, value in values.items() if name not in plain}
    if "class_weights" in plain:
        plain["class_weights"] = spell_class_weights(plain["class_weights"])
    for name, optimizer in _select_objects(plain, ("optimizer", "worker_optimizer")).items():
        del plain[name]
        objects[name] = check_optimizer(as_optimizer_function(optimizer))
    return option_set.checked(plain, origin) | objects


def plain_options(values: Values) -> dict[str, Any]:
    """The options without those that are None, and without the objects that `Algo` and `MPIManager` take as such."""
    objects = {*OBJECT_KEYWORDS, *_select_objects(values, (*_ALGO_OBJECTS, *_MANAGER_OBJECTS))}
    return {name: value for name, value in values.items() if value is not None and name not in objects}


def resolve_fit(option_set: OptionSet, options: Values, source: ModelSpec, is_compiled: bool) -> ResolvedConfig:
    """Resolve checked options; `is_compiled`: whether the model has an optimizer of Keras. Raises OptionsError."""
    plain = plain_options(options)
    if is_compiled and not plain.keys() & {"optimizer", "worker_optimizer"}:
        plain |= select_compiled_optimizer(plain.get("mode", TrainingArguments.mode))
    if optimizes_on_workers(plain):
        plain = give_optimizer_to_workers(plain)
    return with_objects(ResolvedConfig.of(option_set, plain, source), options)


def with_objects(resolved: ResolvedConfig, options: Values) -> ResolvedConfig:
    """The configuration with the loss, the metrics and the sample weights that `options` give as objects."""
    weights = options.get("sample_weights")
    return replace(
        resolved,
        algo_objects=_select_objects(options, _ALGO_OBJECTS),
        sample_weights=None if weights is None else SampleWeights.of(weights),
    )


@keep_warnings
def build_fit_manager(
    option_set: OptionSet, options: Values, model: nn.Module, data: tuple[Any, Any], comm: Any, **changes: Any
) -> MPIManager:
    """Build the manager that trains `model` itself on the training and validation `data`. Raises OptionsError.

    `options` is the result of `check_keywords`, and `changes` are arguments of `MPIManager` that override them.
    """
    # On virtual ranks, rank 0 does not train.
    has_several_virtual_workers = isinstance(comm, VirtualWorld) and comm.size > 2
    if has_several_virtual_workers and options.get("split_batches", options.get("mode") in (None, SPLIT_MODE)):
        data = read_on_virtual_ranks(data[0]), data[1]
    steps: Values = {"training_step": options.get("step"), "validation_step": options.get("validation_step")}
    source = ModelSpec(type(model).__name__, "fit()", lambda: model, get_datasets=lambda: data, **steps)
    if "export_inputs" in options and not options.get("export"):
        raise OptionsError("export_inputs has no effect without --export: name a format there, or drop it")
    vars(source.build)["export_inputs"] = options.get("export_inputs")
    resolved = resolve_fit(option_set, options, source, adapter_of(model).compiled.get("optimizer") is not None)
    arguments = _select_objects(options, _MANAGER_OBJECTS)
    arguments |= {name: options.get(name) for name in ("output", "scheduler")}
    arguments["callbacks"] = options.get("callbacks") or ()
    manager = build_manager(option_set, resolved.layers[0], comm, resolved, **arguments | changes)
    manager.job = replace(manager.job, model_provenance=recall_training(model))
    return manager


def _select_objects(options: Values, names: Collection[str]) -> dict[str, Any]:
    """The named options whose values a command line cannot express, except for None."""
    return {name: options[name] for name in names if options.get(name) is not None and not _is_plain(options[name])}


def _is_plain(value: object) -> bool:
    if isinstance(value, (list, tuple)):
        return bool(value) and all(isinstance(item, str) for item in value)
    return isinstance(value, (str, int, float))


def adapt_to_trial(options: dict[str, Any]) -> dict[str, Any]:
    """The checked options of `fit`, `predict` or `init`, with the device of any trial. Raises OptionsError."""
    scope = TrialScope.current
    if scope is None:
        return options
    checkpoint = options.get("checkpoint")
    if checkpoint and not Path(checkpoint).resolve().is_relative_to(scope.folder):
        refuse(TRIAL_CHECKPOINT, folder=checkpoint)
    if options.get("max_gpus"):
        refuse(TRIAL_GPUS)
    if options.get("device", AUTO) in (AUTO, scope.device.partition(":")[0]):
        return options | {"device": scope.device}
    return options
