"""Adapts a job to a Keras model: its loss, its metrics, its constraints and what it was compiled with."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor, nn

from nnlo.data.schema import Schema
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.model import LOSSES, METRICS, Loss, Metric, get_metrics
from nnlo.model.batch_step import Step
from nnlo.model.keras.backend import import_keras, is_keras
from nnlo.model.keras.module import KerasModule
from nnlo.model.keras.optimizer import ConstrainedSpec, KerasOptimizer
from nnlo.model.keras.step import KerasStep, name_outputs
from nnlo.model.metrics import CustomMetric, ObjectMetric
from nnlo.model.weighted_loss import LabelWeightedLoss
from nnlo.optim.spec import MODEL_OPTIMIZER
from nnlo.tensors.structure import map_tensors
from nnlo.training.job import Job

#: For the losses that take logits: the function that makes probabilities of them.
_LINKS = {
    "categorical_crossentropy": "softmax",
    "sparse_categorical_crossentropy": "softmax",
    "kl_divergence": "softmax",
    "CrossEntropyLoss": "softmax",
    "cross_entropy": "softmax",
    "binary_crossentropy": "sigmoid",
    "BCEWithLogitsLoss": "sigmoid",
    "binary_cross_entropy_with_logits": "sigmoid",
}
#: Names of Keras' metrics that `METRICS` has under another.
_METRIC_NAMES = {"categorical_accuracy": "acc", "sparse_categorical_accuracy": "acc", "f1_score": "f1"}


def adapt_to_keras(job: Job, module: nn.Module, schema: Schema | None, warns: bool = False) -> Job:
    """The job as a Keras model needs it; for any other model, the job itself.

    Args:
        job: The job.
        module: Its model.
        schema: That of its files, which names the members of a group of labels.
        warns: Whether to log what the model was compiled with in vain.

    Raises:
        OptionsError: If the model would be trained in another way than by Keras.
    """
    if not isinstance(module, KerasModule):
        return job
    model = module.keras_model
    step = job.loss.step
    keras_model = import_keras().Model
    if type(model).train_step is not keras_model.train_step and not step.training:
        raise OptionsError(f"{type(model).__name__}.train_step would not be called: write it as a step(model, batch)")
    has_loss = getattr(model, "loss", None) is not None or type(model).compute_loss is not keras_model.compute_loss
    is_compiled = has_loss and step.prefers_model_loss and not step.training
    loss = _describe_compiled_loss(job, model) if is_compiled else job.loss
    is_weighted = isinstance(loss, LabelWeightedLoss)
    link = "" if step.training else _LINKS.get(loss.name, "")
    keras_step = KerasStep(
        **{name: getattr(step, name) for name in Step.__dataclass_fields__},
        link=link,
        moves_classes=link == "softmax" and loss.name != "kl_divergence",
        is_compiled=is_compiled,
        is_weighted=is_weighted,
        label_order=_order_labels(model, schema, is_weighted),
        constrains=job.torch_optimizer is None,
    )
    metrics, unknown = _choose_metrics(job, model, loss, link)
    if type(loss) is Loss and keras_step.moves_classes and loss.name in LOSSES:
        loss = replace(loss, name=f"Keras' {loss.name}")  # a name that settles the axis of the classes
    job = _with_optimizers(replace(job, loss=loss.with_step(keras_step), metrics=metrics), module)
    if warns:
        _warn_of_unused(job, model, has_loss and not is_compiled, unknown)
    return replace(job, has_default_metrics=job.has_default_metrics and bool(step.function(validates=True)))


def _describe_compiled_loss(job: Job, model: Any) -> Loss:
    """A loss that tells the metrics how the first output stands for classes; the model computes the value itself."""
    losses = [loss for loss in import_keras().tree.flatten(getattr(model, "loss", None)) if loss is not None]
    if any(getattr(loss, "reduction", "") in ("sum", "none", None) for loss in losses):
        raise OptionsError("the compiled loss is no mean, and gradients are averaged: drop its reduction")
    if isinstance(getattr(model, "loss", None), dict) and (names := name_outputs(model, None)):
        losses = [model.loss.get(names[0], losses[0])]
    name = _name_of(losses[0]) if losses else ""
    known = [key for key in _LINKS if key.replace("_", "") == name.replace("_", "").replace("focal", "").lower()]
    return LOSSES[known[0] if known else name if name in LOSSES else "mse"]


def _order_labels(model: Any, schema: Schema | None, is_weighted: bool) -> tuple[int, ...]:
    """Where each output finds its labels, if they are a group whose members have the outputs' names."""
    names = name_outputs(model, getattr(model, "_outputs_struct", None))
    for members in schema.layout.members.values() if schema else ():
        if set(members) == set(names) and members != names:
            if is_weighted:
                raise OptionsError(f"with weights for the labels, give the outputs in the order {', '.join(members)}")
            return tuple(members.index(name) for name in names)
    return ()


def _choose_metrics(job: Job, model: Any, loss: Loss, link: str) -> tuple[tuple[Metric, ...], list[str]]:
    """The job's metrics for that loss, and the names of the compiled ones that are not among them."""
    for metric in job.metrics:
        if is_keras(metric.function, "Metric"):
            raise OptionsError(f"metric '{metric.name}' is one of Keras: give its name, or one of torchmetrics")
    compiled = _list_compiled_metrics(model)
    metrics = job.metrics
    if job.has_default_metrics and not job.loss.step.function(validates=True):
        metrics = get_metrics(["acc"] * loss.classifies + [name for name in compiled if name in METRICS], loss)
    elif loss is not job.loss:
        named = {metric.name: get_metrics([metric.name], loss)[0] for metric in metrics if metric.name in METRICS}
        metrics = tuple(named[m.name] if _is_built_in(m) and m.name in named else m for m in metrics)
    used = {metric.name for metric in metrics}
    unknown = [name for name in compiled if (METRICS.canonical(name) if name in METRICS else name) not in used]
    return tuple(_on_probabilities(metric, link) for metric in metrics), unknown


def _list_compiled_metrics(model: Any) -> list[str]:
    compiled = getattr(model, "_compile_metrics", None)
    given = [compiled._user_metrics, compiled._user_weighted_metrics] if compiled else []
    metrics = [metric for metric in import_keras().tree.flatten(given) if metric is not None]
    return [_METRIC_NAMES.get(name, name) for name in dict.fromkeys(_name_of(metric).lower() for metric in metrics)]


def _name_of(given: Any) -> str:
    """The name of a loss or a metric that was given by name, as an object or as a function."""
    return str(given if isinstance(given, str) else getattr(given, "name", None) or getattr(given, "__name__", ""))


def _is_built_in(metric: Metric) -> bool:
    return not isinstance(metric, (CustomMetric, ObjectMetric))


def _on_probabilities(metric: Metric, link: str) -> Metric:
    """The metric for a step that gives logits; those that only compare outputs need no change."""
    is_error = _is_built_in(metric) and metric.function in (METRICS["mae"].function, METRICS["mse"].function)
    if link and (is_error or isinstance(metric, CustomMetric)):
        return replace(metric, function=partial(_call_on_probabilities, metric.function, link))
    return metric


def _call_on_probabilities(function: Callable[..., Any], link: str, output: Any, *arguments: Any) -> Any:
    convert = Tensor.sigmoid if link == "sigmoid" else partial(Tensor.softmax, dim=1)
    return function(map_tensors(output, convert), *arguments)


def _with_optimizers(job: Job, module: KerasModule) -> Job:
    """The job with the compiled optimizer as `get_optimizer`, and with optimizers that apply the constraints."""
    compiled = getattr(module.keras_model, "optimizer", None)
    if compiled is not None and job.builder.get_optimizer is None:
        job = replace(job, builder=copy.copy(job.builder))
        job.builder.get_optimizer = partial(KerasOptimizer, template=compiled)
    if not any(variable.constraint for variable in module.keras_model.trainable_weights):
        return job
    algorithm = copy.copy(job.algorithm)
    if algorithm.worker_optimizer is not None:
        algorithm.worker_optimizer = ConstrainedSpec(**vars(algorithm.worker_optimizer))
    return replace(job, algorithm=algorithm, optimizer=job.optimizer and ConstrainedSpec(**vars(job.optimizer)))


def _warn_of_unused(job: Job, model: Any, has_unused_loss: bool, metrics: list[str]) -> None:
    if has_unused_loss:
        used = "the step's" if job.loss.step.training else job.loss.name
        LOG.warning("the loss of the model's compile() is not used, but %s: choose with --loss", used)
    spec = job.torch_optimizer
    is_compiled = getattr(job.builder.get_optimizer, "func", None) is KerasOptimizer
    if getattr(model, "optimizer", None) is not None and not (spec and spec.name == MODEL_OPTIMIZER and is_compiled):
        flag = "--optimizer" if job.algorithm.worker_optimizer is None else "--worker-optimizer"
        advice = f"but {spec.name}: to use it, give {flag} {MODEL_OPTIMIZER}" if spec else "as this --mode has none"
        LOG.warning("the optimizer of the model's compile() is not used, %s", advice)
    if metrics:
        LOG.warning("metrics of the model's compile() that are not recorded: %s; see --metrics", ", ".join(metrics))
