"""The passes of one validation over its data."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import islice, takewhile
from typing import Any, NamedTuple, Protocol

from torch import nn

from nnlo.comm.base import run_steps
from nnlo.data.loader import Batch, BatchLoader, GeneratorLoader
from nnlo.io_errors import suppress_unless_io_error
from nnlo.logs import LOG
from nnlo.model import Loss, Metric
from nnlo.model.inspect.state import preserve_state
from nnlo.model.metrics import DatasetMetric
from nnlo.model.replica import evaluate_on_device
from nnlo.model.step.modes import eval_without_grad
from nnlo.roles.context import RankContext
from nnlo.runtime.rng import has_random_draws, isolated_rng
from nnlo.runtime.worker_info import ModelContext, WorkerInfo
from nnlo.tensors.named import list_parts
from nnlo.tensors.placement import HOST, deep_copy, device_of
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed
from nnlo.validation.dispatcher import SharedPass
from nnlo.validation.model import ValidationModel
from nnlo.validation.scorer import BatchFallback, Scorer


class ExtraModels(Protocol):
    """Further models that each validation evaluates."""

    def models(self) -> Iterator[ValidationModel]:
        """Yield the models one by one. Each may be overwritten once the next is asked for."""

    def summarize(self, metrics: Sequence[dict[str, float]]) -> dict[str, Any]:
        """What to add to the validation's results, given the loss and metrics of each."""


class Sharing(NamedTuple):
    """What a validation needs so that workers can take part.

    Attributes:
        begin_pass: Begins a pass over the validation data.
        model: Holds the weights of the validator's module.
        train_samples: The size of the training set, whose pass stays with rank 0.
    """

    begin_pass: Callable[[ValidationModel], SharedPass]
    model: ValidationModel
    train_samples: int


class Validator:
    """Evaluates a module with the weights that it currently has.

    It works with copies of the loss and the metrics, apart from the model's loss modules. If it is exclusive, or a
    first batch shows that it draws random numbers, each pass gets the same ones, from a stream of its own.

    Attributes:
        locate: Gives what `get_worker_info()` returns in the next validation.
        cancelled: Set to end an evaluation early whose result is no longer needed.
        is_exclusive: Whether the process must not train meanwhile, since they would share generators or objects.
    """

    def __init__(self, job: JobPlan, context: RankContext, val_data: BatchFallback | None) -> None:
        dtype = context.layout.input_dtype
        val_loader = val_data.open_loader() if val_data else None
        self._train_loader = None
        if job.config.training.model_accuracy:
            self._train_loader = context.train_data.accuracy_batches.make_loader(dtype)
        sample = None  # to probe with in place of the first validation batch, which would start a user's generator
        if isinstance(val_loader, GeneratorLoader) and job.loss.step.validation is None and context.train_data.sample:
            sample = context.train_data.sample.to_batch(dtype)
        self._module = context.module
        self._originals = (job.loss, job.metrics)
        self._loss, self._metrics = self._originals
        self._seed = derive_seed(job.seed, SeedPurpose.VALIDATION)
        self.val_data = val_data
        self._passes = 0
        self.extra_models: ExtraModels | None = None
        self.locate: Callable[[], WorkerInfo] = WorkerInfo
        self.cancelled = False
        shares_module = context.turn is not None  # with a worker in this process
        self.is_exclusive = shares_module or job.loss.step.tracker is not None
        loaders = [loader for loader in (val_loader, self._train_loader) if loader is not None]
        if loaders:
            self.copy_objects()
        elif unmeasured := [metric.name for metric in job.metrics if isinstance(metric, DatasetMetric)]:
            LOG.warning("only validation measures %s: give --val-data or --train-split", ", ".join(unmeasured))
        probes = [partial(self._probe_validation, val_data, sample)] if val_data else []
        if self._train_loader is not None:
            probes.append(partial(self._probe, self._train_loader.iter_batches(0)))
        self._draws = shares_module or any(loader.draws_random_numbers for loader in loaders)
        with ModelContext(WorkerInfo) as probing:
            self._draws = self._draws or any(has_random_draws(partial(_try_quietly, probe)) for probe in probes)
        self._asks_for_progress = probing.was_asked  # which only rank 0 knows
        self.is_exclusive |= self._draws

    def copy_objects(self) -> None:
        """Copy the loss and the metrics in their present state; to be called on the thread that trains with them."""
        if copies := copy_objective(self._module, *self._originals):
            self._loss, self._metrics = copies
        else:
            self.is_exclusive = True

    def _probe_validation(self, data: BatchFallback, sample: Batch | None) -> None:
        data.run(lambda: self._probe([sample] if sample else data.open_loader().iter_batches(0)))

    def _probe(self, batches: Iterable[Batch]) -> None:
        first = ((batch.x, batch.y, batch.samples) for batch in islice(batches, 1))
        with preserve_state(self._module):
            evaluate_on_device(self._module, first, self._loss, self._metrics)

    def has_data(self, with_training_set: bool) -> bool:
        """Whether there is anything to evaluate at a sync point."""
        return self.val_data is not None or (with_training_set and self._train_loader is not None)

    def find_unshared(self) -> str:
        """What keeps assistants from computing batches, in words; "" if nothing does."""
        causes = {
            "micro-batches": self._loss.step.micro_batching is not None,
            "batches that were cut for lack of memory": bool(self.val_data and self.val_data.size),
            "a validation with the metrics of a Keras model's compile()": self._loss.step.tracker is not None,
            "the work of a GPU": device_of(self._module) != HOST,
            "a pass that calls get_worker_info()": self._asks_for_progress,
            "a pass that uses the training's objects or draws random numbers": self.is_exclusive,
        }
        return next((cause for cause, holds in causes.items() if holds), "")

    @contextmanager
    def open_pass(self) -> Iterator[tuple[Scorer, int]]:
        """A context for a pass that the caller shares with helpers; yields a scorer and the epoch of the loader."""
        self._passes += 1
        with isolated_rng(self._seed), ModelContext(self.locate), eval_without_grad(self._module):
            yield Scorer(self._module, self._loss, self._metrics, self._seed), self._passes

    def complete(self, means: dict[str, float], with_training_set: bool) -> dict[str, Any]:
        """As `evaluate`, given the `means` of such a pass."""
        results: dict[str, Any] = _add_prefix(means)
        if with_training_set and self._train_loader is not None:
            results["training_set"] = self._run_pass(self._module, self._train_loader)
        return results

    def evaluate(self, with_training_set: bool = False) -> dict[str, Any]:
        """The mean loss and metrics, with the prefix val_; those on the training samples are in "training_set"."""
        return run_steps(self.evaluate_in_steps(with_training_set))

    def score_alone(self, load: Callable[[nn.Module], None]) -> dict[str, float]:
        """The val_ loss and metrics of the weights that `load` gives the module, which then gets its own back."""
        with preserve_state(self._module):
            load(self._module)
            return run_steps(self._validate(self._module, None))

    def evaluate_in_steps(
        self, with_training_set: bool, sharing: Sharing | None = None
    ) -> Generator[int, None, dict[str, Any]]:
        """Evaluate, and return the results. With `sharing`, yield the samples computed here after each batch."""
        results: dict[str, Any] = {}
        if self.val_data is not None:
            results |= yield from self._validate(self._module, sharing and sharing.begin_pass(sharing.model))
            if self.extra_models:
                metrics = []
                for model in self.extra_models.models():
                    shared = sharing and sharing.begin_pass(model)
                    metrics.append((yield from self._validate(model.module, shared)))
                results |= self.extra_models.summarize(metrics)
        if with_training_set and self._train_loader is not None:
            results["training_set"] = self._run_pass(self._module, self._train_loader)
            yield sharing.train_samples if sharing else 0
        return results

    def _validate(self, module: nn.Module, shared: SharedPass | None) -> Generator[int, None, dict[str, float]]:
        data = self.val_data
        assert data is not None
        if shared and data.size is None:  # assistants know only the first batches
            try:
                means = yield from shared.run(data.open_loader(), self._loss, self._metrics, lambda: self.cancelled)
                return _add_prefix(means)
            except Exception as error:
                data.recover(error)
        return _add_prefix(data.run(lambda: self._run_pass(module, data.open_loader())))

    def _run_pass(self, module: nn.Module, loader: BatchLoader) -> dict[str, float]:
        self._passes += 1  # a new epoch, so that a user's generator starts over
        wanted = takewhile(lambda _: not self.cancelled, loader.iter_batches(self._passes))
        randomness = isolated_rng(self._seed) if self._draws else nullcontext()
        scorer = Scorer(module, self._loss, self._metrics, self._seed if self._draws else None)
        loader.pin_for(scorer.device)
        with randomness, ModelContext(self.locate), eval_without_grad(module):
            return scorer.finish(wanted)


def _try_quietly(probe: Callable[[], None]) -> None:
    """Run a probe without its errors and warnings, since a validation reports what is wrong."""
    with suppress_unless_io_error("validating"), warnings.catch_warnings(action="ignore"):
        probe()


def copy_objective(
    module: nn.Module, loss: Loss, metrics: tuple[Metric, ...]
) -> tuple[Loss, tuple[Metric, ...]] | None:
    """Copies of the loss and the metrics that still refer to `module`; None if they cannot be copied."""
    model = {id(part): part for part in list_parts(module)}
    try:
        return deep_copy((loss, metrics), model)
    except Exception:  # such as an object with an open file
        return None


def _add_prefix(means: dict[str, float]) -> dict[str, float]:
    return {f"val_{name}": value for name, value in means.items()}
