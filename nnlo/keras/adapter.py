"""`KerasAdapter`: what this package offers to the rest of nnlo."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import torch

from nnlo.adapter import KERAS_SUFFIXES, ModelAdapter, NormLayer, is_keras
from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.data.plan import ProbeBatch
from nnlo.errors import DataError, OptionsError
from nnlo.keras import trials
from nnlo.keras.backend import import_keras
from nnlo.keras.callbacks import join_callbacks
from nnlo.keras.files import as_local_path, find_changed_layer, load_keras_weights, read_model
from nnlo.keras.job import adapt_to_keras, find_compiled_optimizer, has_users_loss, make_keras_step, uses_compiled_loss
from nnlo.keras.module import KerasModule
from nnlo.keras.norms import PooledMoments, list_moving_statistics
from nnlo.keras.optimizer import CompiledOptimizer, list_parts, read_numbers, write_settings
from nnlo.keras.process_group import GROUP_ATTRIBUTES, ignore_process_group
from nnlo.model.inspect.walker import is_users
from nnlo.optim.scheduler_length import SchedulerLength
from nnlo.roles.broadcast import broadcast_state
from nnlo.runtime.memory import release_freed_memory
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import split_metrics

#: The key of a model's build configuration in the metadata of a file of weights.
_BUILD_KEY = "nnlo.keras_build"
#: Attributes of a model that calls set, and that are no settings.
_PASSING_ATTRIBUTES = ("training", "history", *GROUP_ATTRIBUTES)


class KerasAdapter(ModelAdapter):
    """The `ModelAdapter` of a Keras model. Its static methods take in Keras' objects and files."""

    module: KerasModule
    is_keras = True
    require_keras = staticmethod(import_keras)
    read_model = staticmethod(read_model)
    wrap_model = KerasModule
    wrap_optimizer = CompiledOptimizer
    wrap_callbacks = staticmethod(join_callbacks)
    count_names = staticmethod(trials.count_names)
    rewind_names = staticmethod(trials.rewind_names)
    save_layer = staticmethod(trials.save_layer)
    copy_model = staticmethod(trials.copy_model)
    compile_as_trained = staticmethod(trials.compile_as_trained)

    def __init__(self, module: KerasModule) -> None:
        super().__init__(module)
        self.model = module.shared_model
        self.compiled = {name: getattr(module.shared_model, name, None) for name in ("optimizer", "loss")}

    def unwrap(self) -> Any:
        return self.module.keras_model

    def shares_model(self, other: object) -> bool:
        module = self.module
        return isinstance(other, KerasModule) and other is not module and other.shared_model is module.shared_model

    def lend_model(self) -> AbstractContextManager[Any]:
        return self.module.bound()

    def release_model(self) -> AbstractContextManager[None]:
        return self.module.released()

    def ignore_process_group(self) -> AbstractContextManager[None]:
        layers = self.module.shared_model._flatten_layers()
        return ignore_process_group(layer for layer in layers if isinstance(layer, import_keras().Model))

    def list_batch_norms(self) -> list[Any]:
        layers = self.module.shared_model._flatten_layers()
        return [layer for layer in layers if is_keras(layer, "BatchNormalization") and layer.trainable]

    def list_running_statistics(self) -> list[NormLayer]:
        return list_moving_statistics(self.module)

    def pool_statistics(self, layer: Any, group: Any, number: int) -> dict[str, Any]:
        return {"_moments": PooledMoments(layer, group, number)}

    def adapt_step(self, job: Any, sample: ProbeBatch) -> Any:
        return job.add(loss=job.loss.with_step(make_keras_step(job, self.module, sample)))

    def adapt_job(self, job: Any, sample: ProbeBatch, warns: bool = False) -> Any:
        return adapt_to_keras(job, self.module, sample, warns)

    def computes_loss(self, job: JobPlan) -> bool:
        return uses_compiled_loss(job, self.module)

    def has_users_loss(self) -> bool:
        return has_users_loss(self.module.shared_model)

    def drop_sample_weights(self, batch: Any) -> Any:
        return batch[:2] if self.module.has_sample_weights(batch) else batch

    def adapt_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Raises OptionsError if the optimizer has only tensors that are not trained."""
        groups = optimizer.param_groups
        found = [self.module.find_parameters(group["params"]) for group in groups]
        if not any(found) and any(group["params"] for group in groups):
            raise OptionsError(
                f"the optimizer {type(optimizer).__name__} has no trainable weight of the Keras model: leave its "
                "layers trainable, since each optimizer of a step changes only its own weights"
            )
        for group, parameters in zip(groups, found, strict=True):
            group["params"][:] = parameters  # LBFGS keeps this list

    def enforce_constraints(self) -> None:
        for name, constraint in self.module.constraints.items():
            weights = self.module.get_parameter(name).detach()
            allowed = self.module.constrain(name, weights)
            is_soft = getattr(constraint, "rate", 1) < 1
            if not (is_soft or torch.allclose(allowed, weights, rtol=1e-6, atol=0)):
                weights.copy_(allowed)

    def uses_keras_optimizer(self, job: JobPlan) -> bool:
        return find_compiled_optimizer(job) is not None

    def find_schedule_length(self, job: JobPlan) -> SchedulerLength | None:
        compiled = find_compiled_optimizer(job)
        return compiled.find_schedule_length() if compiled else None

    def find_rate_schedule(self, job: JobPlan) -> Callable[[int], float] | None:
        compiled = find_compiled_optimizer(job)
        return compiled.find_rate_schedule() if compiled else None

    def describe_rate_schedule(self, job: JobPlan) -> str | None:
        compiled = find_compiled_optimizer(job)
        return compiled.describe_rate_schedule() if compiled else None

    def keep_history(self, history: Mapping[str, Any]) -> None:
        callback = import_keras().callbacks.History()
        callback.set_model(self.module.shared_model)
        steps = history["epochs"][0]["updates"] if history["epochs"] else None
        callback.set_params({"verbose": 0, "epochs": history["arguments"].get("epochs"), "steps": steps})
        callback.on_train_begin()
        for epoch, entry in enumerate(history["epochs"]):
            train_metrics, val_metrics = split_metrics(entry, history.get("metric_aliases", ()))
            callback.on_epoch_end(epoch, train_metrics | val_metrics)  # which sets `model.history`

    async def share_optimizer_state(self, transport: Transport, job: JobPlan, has_trained: bool) -> None:
        """Give the object rank 0's settings, and the variables of the rank that has taken most steps."""
        if (compiled := find_compiled_optimizer(job)) is None:
            return
        optimizer = compiled.optimizer
        if not has_trained:  # the steps of the set-up are only trials
            compiled.stepped = []
        own_steps = int(compiled.stepped[0] if compiled.stepped else optimizer.variables[0].value)
        numbers = [read_numbers(part) for part in list_parts(optimizer)]
        gathered = await all_gather_object(transport, [own_steps, transport.id, numbers])
        compiled.keep_stepped()  # only now, since it replaces a learning rate that a callback set after the last step
        compiled.stepped = []
        steps, source, _ = max(gathered)
        if steps:
            state = [variable.value.detach() for variable in optimizer.variables]
            state = await broadcast_state(transport, state, transport.id == source)
            # The `set_weights` of a MultiOptimizer fails if one of its optimizers has no variables to train.
            for variable, value in zip(optimizer.variables, state, strict=True):
                variable.assign(value)
        for part, settings in zip(list_parts(optimizer), gathered[0][2], strict=True):
            write_settings(part, settings)

    def place_optimizer_state(self) -> None:
        self.module.place_optimizer_state()

    def has_unkept_steps(self, job: JobPlan) -> bool:
        compiled = find_compiled_optimizer(job)  # one that was given in place of the model's
        if compiled is None and self.compiled["optimizer"] is not None:
            compiled = CompiledOptimizer.shared(self.compiled["optimizer"])
        return bool(compiled and compiled.stepped)

    def describe_build(self) -> dict[str, Any]:
        return {_BUILD_KEY: self.module.shared_model.get_build_config() or {}}

    def build_from(self, metadata: Mapping[str, Any], path: Path) -> None:
        if not self.module.is_built and metadata.get(_BUILD_KEY):
            self.module.shared_model.build_from_config(metadata[_BUILD_KEY])
            self.module.register_weights()
        self._check_built(path)

    def load_archive(self, path: Path) -> bool:
        if is_archive := path.suffix in KERAS_SUFFIXES and path.is_file():
            self._check_built(path)
            load_keras_weights(self.module, path)
        return is_archive

    def compare_with_archive(self, path: Path) -> tuple[str, str] | None:
        return find_changed_layer(self.module.shared_model, path)

    def _check_built(self, path: Path) -> None:
        if not self.module.is_built:
            raise DataError(f"weights file '{path}': the Keras model has no weights yet: begin it with keras.Input")

    def save_archive(self, path: Path) -> None:
        # Keras builds the whole file in memory, for which the heap that its optimizer has left free is of no use.
        release_freed_memory(sum(parameter.nbytes for parameter in self.module.parameters()))
        with self.module.bound() as model:
            model.save(as_local_path(path))

    @staticmethod
    def list_settings(value: Any) -> dict[str, Any]:
        """The settings of a Keras model, layer or variable, without what `evaluate` and `predict` set."""
        if isinstance(value, KerasModule):  # by position, since the names of layers may differ between ranks
            model = value.shared_model
            layers = {f"layer_{position}": layer for position, layer in enumerate(model._flatten_layers())}
            return {**layers, "compiled_loss": model._compile_loss, "optimizer": getattr(model, "optimizer", None)}
        if is_keras(value, "Variable"):
            return {"value": value._value}
        members = {"_trainable": value._trainable}
        if is_users(type(value).__module__):
            members |= {name: item for name, item in vars(type(value)).items() if name[0] != "_"}
        for name, item in vars(value).items():
            is_internal = name.startswith(("_", "stop_")) or name.endswith("_function") or name in _PASSING_ATTRIBUTES
            if not is_internal and not is_keras(item, "Variable") and not is_keras(item, "Metric"):
                members[name] = item
        return members
