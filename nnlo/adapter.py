"""All that nnlo does differently for Keras. `nnlo.keras` is loaded when an object or a file of Keras turns up."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from torch import jit, nn
from torch.optim import Optimizer

from nnlo.errors import OptionsError
from nnlo.torch_compat import BATCH_NORMS, NORMS

#: The endings of Keras' files that hold weights.
KERAS_SUFFIXES = (".h5", ".hdf5", ".keras")
_Job = TypeVar("_Job")

_BACKEND = "KERAS_BACKEND"
#: The number of open contexts of `keep_backend`. Those of virtual ranks overlap, so the last to end restores.
_backend_scopes = 0
#: The value that `lend_backend` has replaced, or None for an unset variable; empty if there is nothing to restore.
_replaced_backend: list[str | None] = []


class WrappedModel(nn.Module):
    """A torch module that stands for a Keras model."""


class WrappedOptimizer:
    """A function from a model to a torch optimizer, which stands for the Keras optimizer in `optimizer`."""

    optimizer: Any

    def count_steps(self) -> int:
        """The steps that the Keras optimizer has taken; unlike its `iterations`, with those that only accumulate."""
        return int(self.optimizer.variables[0].numpy())


class NormLayer(NamedTuple):
    """A running mean and spread of a normalisation layer.

    Attributes:
        owner: The torch module that has them as buffers.
        mean: The name of the mean.
        spread: The name of the variance or deviation.
        read_momentum: Returns the current momentum, as torch defines it.
        is_frozen: Returns whether the layer leaves its statistics alone at present.
    """

    owner: nn.Module
    mean: str
    spread: str
    read_momentum: Callable[[], float | None]
    is_frozen: Callable[[], bool]


class ModelAdapter:
    """What depends on the framework of a model. This class answers for torch, and `KerasAdapter` for Keras.

    Attributes:
        model: The user's model; a Keras model has the module's weights only after `unwrap`.
        compiled: The "optimizer" and the "loss" of `compile()`, which may be None; empty for a torch model.
    """

    is_keras = False

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self.model = module
        self.compiled: Mapping[str, Any] = {}

    def display_name(self, name: str) -> str:
        """The model's name in logs and reports: `name`, or the user's class in place of the class of a wrapper."""
        return type(self.model).__name__ if name == type(self.module).__name__ else name

    def unwrap(self) -> Any:
        """Give the user's model the module's weights, and return the model."""
        return self.module

    def shares_model(self, other: object) -> bool:
        """Whether `other` is a second module around the same model of the user's."""
        return False

    def lend_model(self) -> AbstractContextManager[Any]:
        """A context that yields the user's model, which has the module's weights until the context ends."""
        return nullcontext(self.module)

    def release_model(self) -> AbstractContextManager[None]:
        """A context in which another thread may use the model, while this thread waits in the middle of a step."""
        return nullcontext()

    def ignore_process_group(self) -> AbstractContextManager[None]:
        """A context in which the model's library does not communicate through torch.distributed by itself."""
        return nullcontext()

    def has_users_loss(self) -> bool:
        """Whether the model holds a loss that the user has written, as that of Keras' `compile()` may be."""
        return False

    def list_batch_norms(self) -> list[Any]:
        """The model's BatchNorm layers, each once."""
        return [layer for layer in self.module.modules() if isinstance(layer, BATCH_NORMS)]

    def list_running_statistics(self) -> list[NormLayer]:
        """The statistics that the module itself has as a normalisation layer, without those of its submodules."""
        layer: Any = self.module
        if not (isinstance(layer, NORMS) or _is_scripted_norm(layer)):
            return []
        return [NormLayer(layer, "running_mean", "running_var", lambda: layer.momentum, lambda: not layer.training)]

    def pool_statistics(self, layer: Any, group: Any, number: int) -> dict[str, Any] | None:
        """The attributes with which such a layer takes the statistics of a `StepGroup`; None for a layer of torch."""
        return None

    def adapt_step(self, job: _Job, sample: Any) -> _Job:
        """The job with a step that can create the model's weights from `sample`, a first batch."""
        return job

    def adapt_job(self, job: _Job, sample: Any, warns: bool = False) -> _Job:
        """The job with the model's own loss, metrics and optimizer; `warns` logs unused ones. Raises OptionsError."""
        return job

    def computes_loss(self, job: Any) -> bool:
        """Whether the loss of `compile()` is used, which then gets the weights of samples and classes too."""
        return False

    def drop_sample_weights(self, batch: Any) -> Any:
        """The batch as (x, y) if the framework takes it for (x, y, sample_weight); else unchanged."""
        return batch

    def adapt_optimizer(self, optimizer: Optimizer) -> None:
        """Replace what the `parameters()` of the user's model have given an optimizer by the module's parameters."""

    def enforce_constraints(self) -> None:
        """Apply the model's constraints where they do not hold, as in a mean; other weights keep their bits."""

    def uses_keras_optimizer(self, job: Any) -> bool:
        """Whether an optimizer of Keras takes the job's steps."""
        return False

    def find_schedule_length(self, job: Any) -> Any:
        """The `SchedulerLength` of a schedule that is a part of the job's optimizer; None if there is none."""
        return None

    def find_rate_schedule(self, job: Any) -> Callable[[int], float] | None:
        """The rate by the optimizer's earlier steps in this run, if a schedule is a part of the job's optimizer."""
        return None

    def describe_rate_schedule(self, job: Any) -> str | None:
        """The class and the settings of a schedule that is a part of the job's optimizer; None if there is none."""
        return None

    def keep_history(self, history: Mapping[str, Any]) -> None:
        """Leave the history of a training in the model, if the framework's own training does."""

    async def share_optimizer_state(self, transport: Any, job: Any, has_trained: bool) -> None:
        """Make the user's optimizer object the same on all ranks, for a later training. All ranks call this."""

    def place_optimizer_state(self) -> None:
        """Move the state of the user's optimizer of Keras to the weights, once a training has given them back."""

    def has_unkept_steps(self, job: Any) -> bool:
        """Whether a training has taken steps that the user's optimizer of Keras has not got back."""
        return False

    def describe_build(self) -> dict[str, Any]:
        """Metadata for a `state_dict`, from which `build_from` can create the weights."""
        return {}

    def build_from(self, metadata: Mapping[str, Any], path: Path) -> None:
        """Create the weights if the model has none yet. Raises DataError unless the metadata of `path` tell how."""

    def load_archive(self, path: Path) -> bool:
        """Load weights from a file of Keras; False for any other file or model. Raises DataError."""
        return False

    def compare_with_archive(self, path: Path) -> tuple[str, str] | None:
        """The first layer that differs, as a .keras file has it and as the model has it; None for a torch model."""
        return None

    def save_archive(self, path: Path) -> None:
        """Write the whole model to a file that ends with .keras; nothing for a torch model."""


def _is_scripted_norm(layer: nn.Module) -> bool:
    """Whether TorchScript has compiled a normalisation layer of torch. It keeps only the name of the class."""
    if not (isinstance(layer, jit.ScriptModule) and hasattr(layer, "momentum")):
        return False
    kind = getattr(nn, str(layer.original_name), None)
    return isinstance(kind, type) and issubclass(kind, NORMS)


def keras_adapter() -> Any:
    """The class `KerasAdapter`. It builds on `nnlo.training`, and so cannot be imported along with this module."""
    return import_module("nnlo.keras.adapter").KerasAdapter


def adapter_of(module: nn.Module) -> ModelAdapter:
    """The adapter for a result of `as_torch_module`, or for a copy."""
    return keras_adapter()(module) if isinstance(module, WrappedModel) else ModelAdapter(module)


def as_torch_module(model: Any) -> Any:
    """A Keras model as a torch module; anything else as it is."""
    return keras_adapter().wrap_model(model) if is_keras(model, "Model") else model


def as_optimizer_function(optimizer: Any) -> Any:
    """A Keras optimizer, or its class, as a function of the model; anything else as it is.

    Raises:
        OptionsError: For a list with optimizers of Keras.
    """
    if isinstance(optimizer, list | tuple):
        refuse_keras_optimizers("optimizer= has", optimizer)
    if isinstance(optimizer, type) and is_keras_class(optimizer, "BaseOptimizer"):
        optimizer = optimizer()
    return keras_adapter().wrap_optimizer(optimizer) if is_keras(optimizer, "BaseOptimizer") else optimizer


def refuse_keras_optimizers(subject: str, optimizers: Iterable[object]) -> None:
    """Raise OptionsError if one of a step's optimizers is Keras'. The message begins with `subject`."""
    for optimizer in optimizers:
        if is_keras(optimizer, "BaseOptimizer"):
            raise OptionsError(
                f"{subject} Keras' {type(optimizer).__name__}, where nnlo needs an optimizer of torch: for each part "
                "of the model, write torch.optim.Adam(part.parameters()) or the like, which trains the part's "
                "trainable_weights. A single optimizer of Keras goes to compile()"
            )


def select_backend() -> None:
    """Have Keras use torch from now on, also in child processes, whatever the environment or its own settings say."""
    _replaced_backend.clear()
    os.environ[_BACKEND] = "torch"


@contextmanager
def keep_backend() -> Iterator[None]:
    """A context for a whole command: what `lend_backend` sets within it lasts until its end, and no longer."""
    global _backend_scopes
    _backend_scopes += 1
    try:
        yield
    finally:
        _backend_scopes -= 1
        if not _backend_scopes and _replaced_backend:
            given = _replaced_backend.pop()
            if given is None:
                os.environ.pop(_BACKEND, None)
            else:
                os.environ[_BACKEND] = given


@contextmanager
def lend_backend() -> Iterator[None]:
    """A context for the code of a model file, which may import Keras at any point: Keras then gets torch.

    Afterwards KERAS_BACKEND is as before, unless `select_backend` has been called, as it is for a Keras model.
    """
    with keep_backend():
        if os.environ.get(_BACKEND) != "torch":
            _replaced_backend[:] = [os.environ.get(_BACKEND)]
            os.environ[_BACKEND] = "torch"
        yield


def is_keras(value: object, kind: str) -> bool:
    """Whether `value` is an instance of the Keras class of that name, such as "Model" or "Callback"."""
    return is_keras_class(type(value), kind)


def restores_weights(callback: Any) -> bool:
    """Whether a callback is Keras' `EarlyStopping`, and ends a training with the weights of its best epoch."""
    return is_keras(callback, "EarlyStopping") and bool(callback.restore_best_weights)


def is_keras_class(cls: type, kind: str) -> bool:
    """Whether `cls` is the Keras class of that name, or a subclass."""
    return any(
        base.__name__ == kind and base.__module__.partition(".")[0] in ("keras", "tf_keras") for base in cls.__mro__
    )
