"""`fit`, `evaluate` and `predict`: a model and its data in one call, in one process or on all ranks of a job."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Unpack

from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler

from nnlo.adapter import adapter_of
from nnlo.comm import choose_comm, is_inside_job
from nnlo.comm.agreement import run_everywhere, run_on_all
from nnlo.comm.base import Transport
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data import names_files
from nnlo.data.base import count_at_once
from nnlo.data.datasets.keys import SampleKeys
from nnlo.data.datasets.sharded import ShardedLoader
from nnlo.data.h5 import H5Data
from nnlo.data.sources import hint_at_several_sets
from nnlo.errors import OptionsError
from nnlo.logs import configure_logging, keep_logging, warn_once
from nnlo.manager.checks import choose_masterless_world
from nnlo.manager.setup.held_generators import save_loop_generators
from nnlo.manager.setup.instances import load_trained_state, warn_of_lost_progress
from nnlo.manager.sharing import lend_model
from nnlo.model import get_amp
from nnlo.options import build_options
from nnlo.prediction.inputs import DatasetInputs, FileInputs
from nnlo.prediction.predictor import Predictor, ScriptNoise
from nnlo.prediction.setup import align_batches, open_inputs, resolve_list
from nnlo.resolve.evaluation import as_evaluation, score_model
from nnlo.resolve.fit import adapt_to_trial, build_fit_manager, check_keywords, check_model, wrap_instances
from nnlo.resolve.keywords import name_keywords
from nnlo.resolve.option_set import Values
from nnlo.resolve.training import training_options
from nnlo.runtime.launcher import launched_rank
from nnlo.runtime.rng import RNG_LOCK, RngState
from nnlo.runtime.scoped import keep_torch_threads
from nnlo.runtime.trial_scope import TrialScope
from nnlo.signatures.training import EvaluateKeywords, FitKeywords, PredictKeywords
from nnlo.signatures.values import Callbacks
from nnlo.storage.io.weights import remembering_training
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.ownership import keep_current_gpu
from nnlo.tensors.placement import device_of
from nnlo.training.callbacks import ModelView, warn_of_older_weights
from nnlo.training.config.core import DataArguments, OutputArguments
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.history import History
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import EARLIER_FITS, JobSeeds
from nnlo.validation.calls import OneModel, choose_ranks, require_same_data

if TYPE_CHECKING:
    from nnlo.optimize.python.result import SearchResult
    from nnlo.search_api import search

__all__ = ["SearchResult", "evaluate", "fit", "predict", "search"]

PREDICTION_OPTIONS = (
    "batch",
    "micro_batch",
    "device",
    "max_gpus",
    "deterministic",
    "amp",
    "features_name",
    "labels_name",
    "feature_columns",
    "label_columns",
    "sample_axis",
    "read_threads",
)


@name_keywords(training_options)
@keep_logging()
def fit(
    model: nn.Module,
    train_data: Any,
    val_data: Any = None,
    *,
    step: Callable[..., Any] | None = None,
    validation_step: Callable[..., Any] | None = None,
    scheduler: LRScheduler | Sequence[LRScheduler] | Callable[..., Any] | None = None,
    sample_weights: Any = None,
    export_inputs: Any = None,
    callbacks: Callbacks = (),
    verbose: bool = True,
    comm: Any = None,
    **options: Unpack[FitKeywords],
) -> History:
    """Train a model in this process or, under mpirun, on all ranks, each of which calls this.

    Training starts from the weights and buffers that `model` has on rank 0. Each rank trains the object that
    it passes, and at the end all have the same weights. Files are written only with an option such as `output`.

    These are the twenty options that most trainings need:

    - `mode`: How ranks exchange updates. In "split", the default, the workers share each batch and take the steps of
      one process. In other modes, such as "allreduce" or "downpour", each worker takes batches of its own.
    - `master_trains`: Whether rank 0, the master, computes gradients too. In "split", the result is the same, and it
      does so by default if it has a GPU to itself.
    - `epochs`: The passes over the training data; 10 by default.
    - `batch`: The samples in a batch; by default the `batch_size` of a `DataLoader`, or else 100.
    - `micro_batch`: Gradient accumulation: the most samples that the model gets at once.
    - `loss`: A name, a loss of `torch.nn`, or a function of (output, labels); cross-entropy by default.
    - `metrics`: A list or dict of names, functions or metric objects; accuracy by default for classification.
    - `optimizer`: A name, a class, an optimizer object, or a function of the model; "adam" by default.
    - `lr`: The learning rate.
    - `weight_decay`: The optimizer's weight decay.
    - `schedule`: How the learning rate changes over the epochs, such as "cosine".
    - `clip_norm`: Scales gradients with a larger norm down to this norm.
    - `train_split`: The share of `train_data` to train on, such as 0.9; the rest is for validation.
    - `early_stopping`: A rule such as "val_loss,<,4", which stops after 4 validations without a new best.
    - `amp`: Mixed precision, "bf16" or "fp16".
    - `device`: What workers compute on, such as "cpu" or "cuda"; by default GPUs if there are any.
    - `seed`: The seed for all random numbers; by default the one that rank 0 has given `torch.manual_seed`.
    - `output`: A folder for the history and the trained weights.
    - `checkpoint`: A folder for checkpoints.
    - `restore`: "auto" resumes from the folder of `checkpoint` if that has a checkpoint.

    `restore_best_weights=True` ends with the weights of the best validation, which `nnlo.evaluate` can then test.
    It is the default with `early_stopping`.

    If samples differ in size, give `sample_sizes`: a number for each training sample, such as its
    tokens or atoms. Each batch is then sorted by size, and cut into parts of equal cost, which pad less.

    Args:
        model: A torch module or a Keras model. A Keras model keeps the loss, metrics and optimizer of its `compile()`,
            unless others are given, and also takes `class_weight` and `sample_weight`.
        train_data: A torch `Dataset`, `IterableDataset` or `DataLoader`; arrays of any library as (x, y), a dict or a
            table; HDF5 files: a path, a glob or a list of paths; or any other iterable, whose items are batches.
            It has to be the same on all ranks.
        val_data: The validation data, in the same forms.
        step: `step(model, batch)` returns the loss, or a dict with "loss", further numbers to record and optionally
            "samples", the weight of the batch in means. `step(model, batch, optimizers)` calls `backward` and `step`
            itself, with what the function in `optimizer` returns.
        validation_step: The same for validation; `step` by default.
        scheduler: A torch learning rate scheduler, a list of them, or a function from the optimizer to a scheduler.
        sample_weights: The weight of each training sample in the loss and the metrics: an array or a list, or True if
            the batches are (x, y, weights). Validation samples have the weight 1, unless their batches have weights.
        export_inputs: The arguments that `export` traces the model with: a tensor, a tuple, a dict of keywords, or a
            function of the model that returns one of these. By default, those that the step gives the model.
        callbacks: Called on rank 0 during training.
        verbose: Shows progress.
        comm: An mpi4py communicator or a `VirtualWorld`; by default all ranks that the launcher has started.
            In a callback, a metric or a step of a running job, the default is the calling rank alone.
            In the function of a search, it is the ranks of the trial.
        **options: The options above, and the other options of a training by `TrainingDriver`, with its defaults:
            `sync_every=4` for `--sync-every 4`. A torch optimizer or scheduler object continues from its state, and
            holds the trained state afterwards.

    Returns:
        The history, on every rank. If `restore` finds a training that has finished, `model` gets its final weights,
        and this is its history.

    Raises:
        OptionsError: Before training, if the settings cannot work.
        DataError: If the data cannot be read or the results cannot be written.
        TrainingError: If training fails.
        Preempted: If a signal has stopped training after a checkpoint. Unless this is caught, the script exits with 85.

    Example:
        >>> model = torch.nn.Linear(8, 2)
        >>> x = torch.randn(200, 8)
        >>> data = torch.utils.data.TensorDataset(x, (x.sum(1) > 0).long())
        >>> history = nnlo.fit(model, data, batch=20, epochs=3, lr=0.01, train_split=0.8)
        >>> [epoch["samples"] for epoch in history["epochs"]]
        [160, 320, 480]
    """
    comm = choose_comm(comm)
    given = model
    model = check_model(model)
    option_set = training_options()
    values: dict[str, Any] = {**options, "step": step, "validation_step": validation_step, "scheduler": scheduler}
    values |= {"sample_weights": sample_weights, "export_inputs": export_inputs, "callbacks": callbacks}
    values = check_keywords(option_set, wrap_instances(values, model), "fit()", adapter_of(model).is_keras)
    values = adapt_to_trial(values)
    if values.keys() & {"log_level", "log_file"}:
        output = build_options(OutputArguments, values)
        configure_logging(output.level, output.log_file, launched_rank())
    seeds = JobSeeds.of_script()
    earlier_fits, split_seed = EARLIER_FITS.get(given, (0, seeds.split))
    with RngState(), hint_at_several_sets(train_data, val_data), keep_current_gpu(model), ExitStack() as at_end:
        at_end.callback(adapter_of(model).unwrap)  # a Keras model may be left with the weights of a copy
        manager = build_fit_manager(option_set, values, model, (train_data, val_data), comm, verbose=verbose)
        if "seed" not in values:
            manager.job = replace(manager.job, seeds=replace(seeds, split=split_seed, earlier_fits=earlier_fits))
        try:
            with remembering_training(model):
                history = manager.train_in_place(model)
        except KeyboardInterrupt:
            if manager.recorder is not None and TrialScope.current is None:  # on rank 0, once the training has begun
                warn_of_lost_progress(JobPlan.of(manager.job), model)
            raise
    load_trained_state(JobPlan.of(manager.job))
    adapter_of(model).keep_history(history)
    EARLIER_FITS[given] = (earlier_fits + 1, history["split_seed" if "earlier_fits" in history else "seed"])
    return history


@name_keywords(training_options)
def evaluate(
    model: nn.Module | None,
    data: Any,
    *,
    step: Callable[..., Any] | None = None,
    sample_weights: Any = None,
    comm: Any = None,
    **options: Unpack[EvaluateKeywords],
) -> dict[str, float]:
    """Compute a model's loss and metrics, in this process or, under mpirun, on all ranks, each of which calls this.

    The ranks share whole batches, each sample counts once, and the result is that of one process, also for metrics
    such as AUC or F1. The model runs in eval mode without gradients. Afterwards it has the mode and the device that it
    had, and the random generators are as they were.

    The training of a custom loop stays as it is: each worker gets its own weights back. Beside a parameter server, each
    worker computes all samples by itself.

    Args:
        model: A torch module or a Keras model; on every rank it gets the weights and buffers that it has on rank 0.
            A Keras model keeps the loss and metrics of its `compile()`, unless others are given.
            After `MPIManager.train()`, all ranks may pass `manager.model`; rank 0 then computes alone.
        data: Any data that `fit` takes. It has to be the same on all ranks. A loader from `run.prepare` stands for the
            samples of all workers.
        step: As the `validation_step` of `fit`: `step(model, batch)` returns the loss, or a dict with "loss", further
            numbers to average and optionally "samples". Each rank calls it for its own batches only, so a state that
            lasts from batch to batch belongs in the model.
        sample_weights: The weight of each sample, as for `fit`.
        comm: As for `fit`.
        **options: `loss`, `metrics`, `batch`, `micro_batch` and `device`, as for `fit` and with the same defaults.
            So are `val_batch`, `output_kind`, `class_axis`, `class_weights`, `ignore_label`, `classes`, `seed`,
            `max_gpus`, `deterministic`, `amp`, and the options that name datasets and columns. `val_batch` replaces
            `batch`.
            Without `loss` and `step`, the model is scored by the loss or the step that `fit` has trained it with.

    Returns:
        On every rank, the means by name, such as {"loss": 0.1, "acc": 0.98}.

    Raises:
        OptionsError: If the model, the loss or a metric does not fit the data.
        DataError: If the data cannot be read, or differ between ranks.

    Example:
        >>> x = torch.randn(50, 8)
        >>> scores = nnlo.evaluate(torch.nn.Linear(8, 2), (x, (x.sum(1) > 0).long()), metrics=["acc", "auc"])
        >>> list(scores)
        ['loss', 'acc', 'auc']
    """
    ranks = choose_ranks("evaluate", comm, model, data)
    if isinstance(ranks, OneModel):
        require_same_data(ranks.comm, data, "evaluate")
        return ranks.share(partial(evaluate, model, data, step=step, sample_weights=sample_weights, **options))
    model, samples = _resolve_arguments(model, data, comm, predicts=False)
    keywords: dict[str, Any] = {**options, "step": step, "sample_weights": sample_weights}
    if is_inside_job():
        keywords.setdefault("device", str(device_of(model)))
    seeds = JobSeeds.of_script()
    # The lock, since a training may be reading ahead.
    with RNG_LOCK, RngState(), _keep_generators(data), as_evaluation(), keep_current_gpu(model):
        require_same_data(ranks, samples, "evaluate", reads_datasets=False)
        return score_model(model, samples, keywords, ranks, seeds)


@name_keywords(training_options)
def predict(
    model: nn.Module | None,
    data: Any,
    *,
    step: Callable[..., Any] | None = None,
    verbose: bool = False,
    comm: Any = None,
    **options: Unpack[PredictKeywords],
) -> Any:  # a tensor or a dict, by the model; a union would make each caller check which
    """Compute a model's outputs in eval mode, in this process or, under mpirun, on all ranks, each of which calls this.

    A model that draws random numbers, as for Monte Carlo dropout, gets new ones in each call. They follow from the
    script's seed and the number of ranks. The training of a custom loop stays as it is, as with `evaluate`.

    Args:
        model: The model; on every rank it gets the weights and buffers that it has on rank 0.
            After `MPIManager.train()`, all ranks may pass `manager.model`; rank 0 then computes alone.
        data: Any data that `fit` takes, or their inputs alone. Nothing is shuffled. The last item of a tuple counts as
            the labels unless `forward` requires it; in `((a, b), None)`, all arrays are inputs. A loader from
            `run.prepare` stands for the samples of all workers, or with `comm=MPI.COMM_SELF` for those of this one.
        step: `step(model, batch)` returns the outputs, in place of a call of the model. The batch includes any labels,
            unless the data are files.
        verbose: Shows progress.
        comm: As for `fit`.
        **options: `batch`, `micro_batch`, `device`, `max_gpus`, `deterministic`, `amp`, `features_name`,
            `labels_name`, `feature_columns`, `label_columns`, `sample_axis` and `read_threads`, as for `fit`. Labels
            that are named may be missing. With `amp`, outputs of 16 bits are returned as float32.

    Returns:
        On every rank, a tensor on the CPU with the rows in the order of the data. If the output is not one tensor, a
        dict with its tensors by name or position: {"logits": ...}, {"0": ..., "1": ...}. Tensors without a row
        for each sample along axis 0 are left out, with a warning. A list of ids, or a list from `step`, stays a list.

    Raises:
        OptionsError: If the model does not fit the data.
        DataError: If the data cannot be read, or differ between ranks.

    Example:
        >>> logits = nnlo.predict(torch.nn.Linear(8, 2), torch.randn(50, 8), batch=20)
        >>> logits.shape
        torch.Size([50, 2])
    """
    ranks = choose_ranks("predict", comm, model, data)
    if isinstance(ranks, OneModel):
        require_same_data(ranks.comm, data, "predict")
        return ranks.share(partial(predict, model, data, step=step, verbose=verbose, **options))
    model, samples = _resolve_arguments(model, data, comm, predicts=True)
    if step is not None and not callable(step):
        raise OptionsError(f"step must be a function of (model, batch), not {step!r}")
    if unknown := sorted(options.keys() - PREDICTION_OPTIONS):
        raise OptionsError(f"predict() has no option '{unknown[0]}': it has {', '.join(PREDICTION_OPTIONS)}")
    batch = getattr(samples, "batch_size", None) or DataArguments.batch
    values = {"batch": batch, **training_options().checked(options)}
    if is_inside_job():
        values.setdefault("device", str(device_of(model)))
    values = adapt_to_trial(values)
    world = choose_masterless_world(ranks)
    # Virtual ranks have one object as their data, and a prepared loader stands for the same samples on all ranks.
    reads_own_stream = not isinstance(world, VirtualWorld) and not isinstance(data, ShardedLoader)

    async def run(transport: Transport) -> Tensor | dict[str, Any]:
        with ExitStack() as loan:
            if not isinstance(world, VirtualWorld):
                await lend_model(transport, model, loan)
            inputs = await align_batches(transport, samples)
            predictor = await run_on_all(transport, partial(_make_predictor, model, inputs, step, values, verbose))
            async with noise.draw(transport):
                return await predictor.collect(transport, reads_own_stream)

    # The lock, since a training may be reading ahead.
    with RNG_LOCK, ScriptNoise() as noise, _keep_generators(data), keep_torch_threads(), keep_current_gpu(model):
        require_same_data(ranks, samples, "predict")
        return run_everywhere(world, run)


def _resolve_arguments(model: Any, data: Any, comm: Any, predicts: bool) -> tuple[nn.Module, Any]:
    """Return the module and the data that a call of `evaluate` or `predict` means."""
    module = check_model(model.viewed_model if isinstance(model, ModelView) else model)
    warn_of_older_weights(module)
    if isinstance(data, ShardedLoader):
        callers = choose_comm(comm)
        is_alone = callers is None or callers.size == 1  # the script may then join the workers' results by itself
        if predicts and comm is not None and is_alone and data.count_shards() > 1:
            warn_once(
                "with a comm of one rank, nnlo.predict covers only this worker's shard of a prepared loader: "
                "for all samples, give its dataset"
            )
            return module, data
        data = data.join_shards(parameter_dtype(module), predicts, allows_shard=is_alone)
    return module, data


def _keep_generators(data: Any) -> AbstractContextManager[None]:
    """Return a context that undoes what `data` draw from the generators of a custom loop's training data."""
    return data.keep_generators() if isinstance(data, ShardedLoader) else save_loop_generators(data)


def _make_predictor(
    model: nn.Module, data: Any, step: Callable[..., Any] | None, options: Values, verbose: bool
) -> Predictor:
    settings = build_options(DataArguments, options)
    reading = build_options(DataLoadingArguments, options)
    micro_batch = options.get("micro_batch")
    batch = count_at_once(settings.batch, micro_batch)
    sources: Sequence[FileInputs | DatasetInputs]
    if names_files(data):
        reader = H5Data(
            batch,
            settings.features_name,
            feature_columns=reading.feature_columns,
            sample_axis=reading.sample_axis,
            read_threads=reading.read_threads,
        )
        sources = open_inputs(data, reader)
    else:
        keys = SampleKeys.of(options, needs_labels=False, warns=launched_rank() == 0)
        sources = [DatasetInputs(resolve_list(model, data), keys, batch)]
    devices = build_options(DeviceArguments, options)
    return Predictor(model, sources, batch, devices, verbose, step, micro_batch, get_amp(options.get("amp")))


def __getattr__(name: str) -> Any:
    """Import the names of a search on first use."""
    if name in __all__:
        return getattr(import_module("nnlo.search_api"), name)
    raise AttributeError(f"module 'nnlo.api' has no attribute {name!r}")
