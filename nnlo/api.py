"""`fit` and `predict`: a model and its data in one call, in a single process or on all ranks of a job."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from torch import Tensor, nn

from nnlo.algos import MODES
from nnlo.comm import world_comm
from nnlo.comm.agreement import run_on_all
from nnlo.comm.base import Transport
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data import names_files
from nnlo.data.base import piece_size
from nnlo.data.hdf5.selection import FEATURES_FLAG, ArraySpec
from nnlo.data.sample_weights import SampleWeights
from nnlo.errors import OptionsError
from nnlo.logs import configure_logging
from nnlo.manager.sharing import broadcast_model
from nnlo.model import ModelSource
from nnlo.model.keras.backend import is_keras
from nnlo.model.keras.module import KerasModule, as_torch_module
from nnlo.model.keras.optimizer import CompiledOptimizer
from nnlo.model.label_weights import spell_class_weights
from nnlo.optim import name_optimizer
from nnlo.optim.spec import MODEL_OPTIMIZER
from nnlo.options import build_options
from nnlo.prediction.inputs import DatasetInputs, FileInputs
from nnlo.prediction.predictor import Predictor
from nnlo.prediction.setup import open_inputs, prediction_world
from nnlo.resolve.training import ResolvedConfig, Values, build_manager, training_options
from nnlo.runtime.accelerator import global_generators
from nnlo.runtime.launcher import is_launched, launched_rank
from nnlo.training.callbacks import Callback
from nnlo.training.config.core import (
    DataArguments,
    OptimizerArguments,
    OutputArguments,
    TrainingArguments,
    optimizer_settings,
    option_names,
)
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.history import History
from nnlo.training.seeds import get_random_state, set_random_state

#: Options of TrainingDriver that name a model or data, or that make it do something other than train.
_DRIVER_OPTIONS = ("model_params", "data", "evaluate", "predict", "dry_run", "check_data")
#: Options for which `Algo` and `MPIManager` take objects too.
_ALGO_OBJECTS = ("loss", "metrics")
_MANAGER_OBJECTS = ("schedule", "early_stopping", "target_metric", "train_split")
_PREDICTION_OPTIONS = (
    "batch",
    "device",
    "max_gpus",
    "deterministic",
    "features_name",
    "feature_columns",
    "sample_axis",
)
#: How often `fit` has trained each model.
_FITS: WeakKeyDictionary[object, int] = WeakKeyDictionary()


def fit(
    model: nn.Module,
    train_data: Any,
    val_data: Any = None,
    *,
    step: Callable[..., Any] | None = None,
    validation_step: Callable[..., Any] | None = None,
    scheduler: Callable[..., Any] | None = None,
    sample_weights: Any = None,
    callbacks: Sequence[Callback] = (),
    verbose: bool = True,
    comm: Any = None,
    **options: Any,
) -> History:
    """Train a model in this process or, under mpirun, on all ranks, each of which calls this.

    Training starts from the weights and buffers that `model` has on rank 0. Each rank trains the object that
    it passes, and at the end all have the same weights. No file is written unless an option such as `output` names one.

    Args:
        model: A torch module or a Keras model. That keeps the loss, metrics and optimizer of its `compile()`, unless
            others are given, and also takes `class_weight` and `sample_weight`.
        train_data: A torch `Dataset`, `IterableDataset` or `DataLoader`, a pair of arrays (x, y), or HDF5 files: a
            path, a glob or a list of paths. It has to be the same on all ranks.
        val_data: The validation data, in the same forms.
        step: `step(model, batch)` returns the loss, or a dict with "loss", further numbers to record and optionally
            "samples", the weight of the batch in means. `step(model, batch, optimizers)` calls `backward` and `step`
            itself, with what the function in `optimizer` returns.
        validation_step: The same for validation; `step` by default.
        scheduler: A function from the optimizer to a torch learning rate scheduler.
        sample_weights: The weight of each training sample in the loss and the metrics: an array or a list, or True if
            the batches are (x, y, weights). Validation samples have the weight 1, unless their batches have weights.
        callbacks: Called on rank 0 during training.
        verbose: Shows progress.
        comm: An mpi4py communicator or a `VirtualWorld`; by default all ranks that the launcher has started.
        **options: The options of `TrainingDriver` by their names, with its defaults: `epochs=3`, `mode="easgd"`.
            `loss`, `optimizer` and `metrics` take objects too, as in `Algo`.

    Returns:
        The history, on every rank. If `restore` finds a training that has finished, `model` gets its final weights,
        and this is its history.

    Raises:
        OptionsError: Before training, if the settings cannot work.
        DataError: If the data cannot be read or the results cannot be written.
        TrainingError: If training fails.
        Preempted: If a signal has stopped it after a checkpoint. Unless this is caught, the script exits with 85.

    Example:
        >>> model = torch.nn.Linear(8, 2)
        >>> x = torch.randn(200, 8)
        >>> data = torch.utils.data.TensorDataset(x, (x.sum(1) > 0).long())
        >>> history = nnlo.fit(model, data, train_split=0.8, optimizer=torch.optim.AdamW, lr=0.01, batch=20, epochs=3)
        >>> [epoch["samples"] for epoch in history["epochs"]]
        [160, 320, 480]
    """
    given = model
    model = _check_model(model)
    if refused := [name for name in _DRIVER_OPTIONS if name in options]:
        raise OptionsError(f"{refused[0]} is an option of TrainingDriver that fit() does not have: drop it")
    options = {name: value for name, value in options.items() if value is not None}
    if isinstance(model, KerasModule):  # Keras' words
        if sample_weights is None:
            sample_weights = options.pop("sample_weight", None)
        if "class_weight" in options and "class_weights" not in options:
            options["class_weights"] = options.pop("class_weight")
    if "class_weights" in options:
        options["class_weights"] = spell_class_weights(options["class_weights"])
    algo_objects = _pop_objects(options, _ALGO_OBJECTS)
    changes = _pop_objects(options, _MANAGER_OBJECTS)
    optimizers = _pop_objects(options, ("optimizer", "worker_optimizer"))
    for name, optimizer in optimizers.items():
        if is_keras(optimizer, "BaseOptimizer"):
            optimizers[name] = CompiledOptimizer(optimizer)
    option_set = training_options()
    options = option_set.checked(options) | {name: name_optimizer(value) for name, value in optimizers.items()}
    _choose_compiled_optimizer(model, options)
    _give_optimizer_to_workers(options)
    if options.keys() & {"log_level", "log_file"}:
        output = build_options(OutputArguments, options)
        configure_logging(output.level, output.log_file, launched_rank())
    changes |= {"output": options.get("output"), "callbacks": callbacks, "verbose": verbose, "scheduler": scheduler}
    module = ModuleType(type(model).__name__)
    vars(module).update(
        get_model=lambda: model,
        get_datasets=lambda: (train_data, val_data),
        training_step=step,
        validation_step=validation_step,
    )
    with _keep_random_state(), _keep_own_weights(model):
        resolved = ResolvedConfig.of(option_set, options, ModelSource(module, module.__name__, "fit()"))
        weights = None if sample_weights is None else SampleWeights.of(sample_weights)
        resolved = replace(resolved, algo_objects=algo_objects, sample_weights=weights)
        manager = build_manager(option_set, options, _choose_comm(comm), resolved, **changes)
        if "seed" not in options:
            manager.job = replace(manager.job, earlier_fits=_FITS.get(given, 0))
        history = manager.train_in_place(model)
    _FITS[given] = _FITS.get(given, 0) + 1
    return history


def predict(
    model: nn.Module, data: Any, *, verbose: bool = False, comm: Any = None, **options: Any
) -> Tensor | dict[str, Tensor]:
    """Compute a model's outputs in eval mode, in this process or, under mpirun, on all ranks, each of which calls this.

    Args:
        model: The model; on every rank it gets the weights and buffers that it has on rank 0.
        data: An array of inputs, a dict of arrays, a DataFrame, or any kind of data that `fit` takes. Labels are not
            needed, and nothing is shuffled.
        verbose: Shows progress.
        comm: As for `fit`.
        **options: `batch`, `device`, `max_gpus`, `deterministic`, `features_name`, `feature_columns` and
            `sample_axis`, as for `fit`.

    Returns:
        On every rank, a tensor on the CPU with the rows in the order of the data. If the output is not one tensor, a
        dict with its tensors by name or position: {"logits": ...}, {"0": ..., "1": ...}. Those without a row
        for each sample along axis 0 are left out, with a warning.

    Raises:
        OptionsError: If the model does not fit the data.
        DataError: If the data cannot be read.

    Example:
        >>> logits = nnlo.predict(torch.nn.Linear(8, 2), torch.randn(50, 8), batch=20)
        >>> logits.shape
        torch.Size([50, 2])
    """
    model = _check_model(model)
    if unknown := sorted(options.keys() - _PREDICTION_OPTIONS):
        raise OptionsError(f"predict() has no option '{unknown[0]}': it has {', '.join(_PREDICTION_OPTIONS)}")
    options = {"batch": getattr(data, "batch_size", None) or DataArguments.batch, **training_options().checked(options)}
    world = prediction_world(_choose_comm(comm))
    results: list[Tensor | dict[str, Tensor]] = []

    async def run(transport: Transport) -> None:
        if not isinstance(world, VirtualWorld):
            await broadcast_model(transport, model, model)
        predictor = await run_on_all(transport, partial(_make_predictor, model, data, options, verbose))
        results[:] = [await predictor.collect(transport)]

    with _keep_random_state():
        world.run(run)
    return results[0]


def _make_predictor(model: nn.Module, data: Any, options: Values, verbose: bool) -> Predictor:
    settings = build_options(DataArguments, options)
    reading = build_options(DataLoadingArguments, options)
    sources: Sequence[FileInputs | DatasetInputs]
    if names_files(data):
        sources = open_inputs(data, settings.features_name, reading)
    else:
        features = ArraySpec.of(settings.features_name, FEATURES_FLAG, reading.feature_columns)
        sources = [DatasetInputs(data, features.columns)]
    return Predictor(model, sources, piece_size(settings.batch), build_options(DeviceArguments, options), verbose)


def _check_model(model: object) -> nn.Module:
    """The model as a torch module. Raises OptionsError."""
    model = as_torch_module(model)
    if not isinstance(model, nn.Module):
        raise OptionsError(f"model must be a torch.nn.Module, not {model!r:.60}")
    if isinstance(model, (nn.DataParallel, nn.parallel.DistributedDataParallel)):
        raise OptionsError(f"nnlo distributes the model itself: give model.module, without {type(model).__name__}")
    return model


def _choose_comm(comm: Any) -> Any:
    """A process that no launcher has started does not load MPI."""
    return world_comm() if comm is None and is_launched() else comm


def _choose_compiled_optimizer(model: nn.Module, options: dict[str, Any]) -> None:
    """Name the optimizer of a Keras model's `compile()` in the options, if they have none and the mode takes one."""
    mode = MODES[options.get("mode", TrainingArguments.mode)]
    is_taken = mode.needs_optimizer or "worker_optimizer" in option_names(mode.options)
    is_compiled = isinstance(model, KerasModule) and getattr(model, "optimizer", None) is not None
    if is_taken and is_compiled and not options.keys() & {"optimizer", "worker_optimizer"}:
        options["optimizer"] = MODEL_OPTIMIZER


def _give_optimizer_to_workers(options: dict[str, Any]) -> None:
    """In a mode whose workers have the only optimizer, `optimizer` and its settings stand for theirs, as in `Algo`."""
    mode = MODES[options.get("mode", TrainingArguments.mode)]
    if mode.needs_optimizer or "worker_optimizer" not in option_names(mode.options):
        return
    settings = optimizer_settings(build_options(OptimizerArguments, options))
    own_settings = options.get("worker_optimizer_params", {})
    if twice := settings.keys() & own_settings.keys():
        raise OptionsError(f"{min(twice)} is in worker_optimizer_params too: drop one")
    if options.keys() >= {"optimizer", "worker_optimizer"}:
        raise OptionsError("optimizer and worker_optimizer both name the workers' optimizer in this mode: drop one")
    for name in ("lr", "momentum", "weight_decay", "optimizer_params"):
        options.pop(name, None)
    if "optimizer" in options:
        options["worker_optimizer"] = options.pop("optimizer")
    if settings:
        options["worker_optimizer_params"] = settings | own_settings


def _pop_objects(options: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Remove and return those of the named options whose values a command line cannot express."""
    return {name: options.pop(name) for name in names if name in options and not _is_plain(options[name])}


def _is_plain(value: object) -> bool:
    if isinstance(value, (list, tuple)):
        return bool(value) and all(isinstance(item, str) for item in value)
    return isinstance(value, (str, int, float))


@contextmanager
def _keep_own_weights(model: nn.Module) -> Iterator[None]:
    """Afterwards, a Keras model has its own weights again, and not those of a copy."""
    try:
        yield
    finally:
        if isinstance(model, KerasModule):
            _ = model.keras_model


@contextmanager
def _keep_random_state() -> Iterator[None]:
    """Afterwards, the caller's random numbers go on as if nothing had been seeded or drawn."""
    state = get_random_state()
    generators = [(generator, generator.get_state()) for generator in global_generators()]
    try:
        yield
    finally:
        set_random_state(state)
        for generator, generator_state in generators:
            generator.set_state(generator_state)
