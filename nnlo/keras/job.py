"""Adapts a job to a Keras model: the one place where that gets its loss, its metrics and its optimizer."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor

from nnlo.adapter import is_keras
from nnlo.data.plan import ProbeBatch
from nnlo.errors import OptionsError
from nnlo.keras.backend import import_keras
from nnlo.keras.files import find_unread_compile
from nnlo.keras.metrics import KerasMetrics
from nnlo.keras.module import KerasModule, name_outputs
from nnlo.keras.optimizer import CompiledOptimizer, ConstrainedSpec
from nnlo.keras.step import KerasStep, find_ignored_class
from nnlo.logs import LOG
from nnlo.model import LOSSES, METRICS, Loss, Metric, get_metrics
from nnlo.model.batch_step import BatchStep, StepResult
from nnlo.model.builder import ModelPytorch
from nnlo.model.checks import run_step, with_input_names
from nnlo.model.global_batch.reductions import combine_reductions, find_reduction
from nnlo.model.inspect.state import preserve_state
from nnlo.model.label_weights import BALANCED, Weighting
from nnlo.model.losses import find_keras_loss, is_library_loss
from nnlo.model.manual.trial import TrialStep
from nnlo.model.metrics import ClassificationMetric, CustomMetric, ObjectMetric
from nnlo.model.replica import batch_on_device
from nnlo.model.step.modes import eval_mode
from nnlo.optim.spec import MODEL_OPTIMIZER
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.structure import map_tensors
from nnlo.training.plan.job_plan import JobPlan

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
#: The settings of Keras' Adam with which it trains as that of torch does by default.
_PLAIN_ADAM = {"learning_rate": 1e-3, "lr": 1e-3, "beta_1": 0.9, "beta_2": 0.999}
_ADAMS_EXTRAS = ("amsgrad", "decay", "weight_decay", "clipnorm", "global_clipnorm", "clipvalue", "use_ema")


def adapt_to_keras(job: JobPlan, module: KerasModule, sample: ProbeBatch, warns: bool) -> JobPlan:
    """See `ModelAdapter.adapt_job`. Raises OptionsError if the model would be trained in another way than by Keras."""
    model = module.shared_model
    _check_supported(job, model)
    bare_step = _settle_loss(job, module, sample)
    loss, accuracy = _describe_compiled_loss(job, model) if bare_step.is_compiled else (job.loss, None)
    link, metrics = _choose_metrics(job, bare_step, loss)
    step = replace(bare_step, link=link, moves_classes=link == "softmax" and loss.name != "kl_divergence")
    if step.is_compiled and model.loss is not None and not _overrides(model, "compute_loss"):
        step = replace(step, reduction=combine_reductions(map(find_reduction, _list_compiled_losses(model))))

    has_step_function = bool(step.function(validates=True))
    if job.has_default_metrics and not has_step_function and (step.is_compiled or not step.weighting.flags):
        step = replace(step, tracker=_make_tracker(module, sample, loss, step, metrics, accuracy))

    metrics = tuple(_on_probabilities(metric, link) for metric in metrics)
    has_default_metrics = job.has_default_metrics and has_step_function
    if type(loss) is Loss and step.moves_classes and loss.name in LOSSES:
        loss = replace(loss, name=f"Keras' {loss.name}")  # this name settles the axis of the classes
    adapted = job.add(loss=loss.with_step(step), metrics=metrics)
    adapted = _choose_optimizers(adapted.add(has_default_metrics=has_default_metrics), model)
    if warns:
        _refuse_unread_compile(job)
        _warn_of_other_loss(job.loss, model, step)
        _warn_of_unused(adapted, model, step)
    return adapted


def _settle_loss(job: JobPlan, module: KerasModule, sample: ProbeBatch) -> KerasStep:
    """The step whose `is_compiled` says if Keras computes the loss: that of `compile()`, or the terms of `add_loss`."""
    step = make_keras_step(job, module, sample)
    if step.is_compiled:
        averages_gradients = job.step_batches > 1 or job.batch_parts > 1
        return replace(step, counts_terms=averages_gradients and not _overrides(module.shared_model, "compute_loss"))
    if step.label_order and step.weighting.flags:
        raise OptionsError("with weights for the labels, give the model's outputs in alphabetical order")
    return replace(step, counts_terms=False, is_compiled=_uses_added_loss(job, module, step, sample))


def _choose_metrics(job: JobPlan, step: KerasStep, loss: Loss) -> tuple[str, tuple[Metric, ...]]:
    """The entry of `_LINKS` that the step has to undo to get logits, or "", and the metrics that nnlo computes."""
    metrics = job.metrics
    if step.is_compiled and job.has_default_metrics:  # Keras computes them all
        metrics = ()
    elif step.is_compiled:  # those that the user has named, for the compiled loss
        names = {metric.name for metric in metrics if _is_built_in(metric) and metric.name in METRICS}
        metrics = tuple(get_metrics([metric.name], loss)[0] if metric.name in names else metric for metric in metrics)
    if step.training or (step.is_compiled and not metrics):
        return "", metrics
    link = _LINKS.get(loss.name, "")
    if link == "sigmoid" and job.has_default_metrics and metrics:
        return link, (replace(get_metrics(["binary_acc"], loss)[0], name="acc"),)
    return link, metrics


def _make_tracker(
    module: KerasModule, sample: ProbeBatch, loss: Loss, step: KerasStep, metrics: tuple[Metric, ...], accuracy: Any
) -> KerasMetrics | None:
    """What records Keras' own metrics; None if the model has none beside nnlo's `metrics`."""
    tracker = KerasMetrics(module, accuracy)
    unused = [] if step.is_compiled else getattr(module.shared_model._compile_loss, "metrics", [])
    taken = ["loss", *(metric.name for metric in (*metrics, *unused))]
    tracker.find_metrics(partial(_validate, module, loss.with_step(replace(step, tracker=tracker)), sample), taken)
    return tracker if tracker.validation_names else None


def make_keras_step(job: JobPlan, module: KerasModule, sample: ProbeBatch) -> KerasStep:
    """The step that reads batches as Keras does, still without metrics; it can create the model's weights."""
    optimizer = getattr(module.shared_model, "optimizer", None)
    scale = 1.0 if optimizer is None else float(optimizer.scale_loss(1.0))
    step = KerasStep(**{name: getattr(job.loss.step, name) for name in BatchStep.__dataclass_fields__})
    return replace(
        step,
        is_compiled=uses_compiled_loss(job, module),
        weighting=Weighting.of(job.data.has_sample_weights, job.data.class_weights, job.data.ignore_label),
        label_order=_order_labels(module.shared_model, sample),
        constrains=job.torch_optimizer is None,
        loss_scale=None if scale == 1 else scale,
    )


def uses_compiled_loss(job: JobPlan, module: KerasModule) -> bool:
    """Whether a Keras model computes its own loss, which then gets the weights of samples and classes too."""
    if job.loss.step.training or not job.loss.step.prefers_model_loss:
        return False
    if Weighting.of(False, job.data.class_weights, None).class_weights == BALANCED or job.data.ignore_label is not None:
        return False
    return module.shared_model.loss is not None or _overrides(module.shared_model, "compute_loss")


def find_compiled_optimizer(job: JobPlan) -> CompiledOptimizer | None:
    """The Keras optimizer that takes the steps of an adapted job, if one does."""
    spec = job.torch_optimizer
    source = spec and (job.builder.get_optimizer if spec.name == MODEL_OPTIMIZER else spec.source)
    return source if isinstance(source, CompiledOptimizer) else None


def _check_supported(job: JobPlan, model: Any) -> None:
    step = job.loss.step
    if _overrides(model, "train_step") and job.trains and not step.training:
        raise OptionsError(f"{type(model).__name__}.train_step would not be called: write it as a step(model, batch)")
    validates = job.val_files or job.val_data is not job.data or job.config.train_split is not None
    if _overrides(model, "test_step") and validates and not step.function(validates=True):
        raise OptionsError(f"{type(model).__name__}.test_step would not be called: write it as a validation_step")
    for metric in job.metrics:
        if is_keras(metric.function, "Metric"):
            raise OptionsError(f"metric '{metric.name}' is a Keras metric: give it to the model's compile()")


def _overrides(model: Any, method: str) -> bool:
    return getattr(type(model), method) is not getattr(import_keras().Model, method)


def _validate(module: KerasModule, loss: Loss, sample: ProbeBatch) -> StepResult:
    x, y = batch_on_device(sample.to_batch(parameter_dtype(module)), module)
    with isolated_rng(0), preserve_state(module, is_sparing=True), eval_mode(module):
        return run_step(module, x, y, with_input_names(loss, module, sample.feature_names), validates=True)


def _uses_added_loss(job: JobPlan, module: KerasModule, step: KerasStep, sample: ProbeBatch) -> bool:
    """Whether the terms of `add_loss` are the whole loss: there are no labels, or `compile()` was given no loss."""
    model = module.shared_model
    if step.training or not step.prefers_model_loss or step.weighting.flags:
        return False
    if _validate(module, job.loss.with_step(replace(step, validation=None)), sample).labels is None:
        return True
    return model.compiled and any(layer._losses and not layer.activity_regularizer for layer in model._flatten_layers())


def _describe_compiled_loss(job: JobPlan, model: Any) -> tuple[Loss, Any]:
    """A loss that tells nnlo's metrics how the first output stands for classes; and Keras' accuracy, if it does."""
    keras = import_keras()
    is_cut = job.divides_batches or job.data.is_full_batch or bool(job.config.ranks.micro_batch)
    may_gather = is_cut and not _overrides(model, "compute_loss")
    unaveraged = ("none", None) if may_gather else ("sum", "none", None)
    is_summed = any(getattr(loss, "reduction", "") in unaveraged for loss in keras.tree.flatten(model.loss))
    if is_summed and job.trains and (job.averages_batches or job.batch_parts > 1):
        raise OptionsError("the compiled loss is not a mean, and gradients are averaged: drop its reduction")
    first = model.loss.get(name_outputs(model)[0]) if isinstance(model.loss, Mapping) else model.loss
    first = keras.tree.flatten(first)[0]
    name = str(first if isinstance(first, str) else getattr(first, "name", None) or getattr(first, "__name__", ""))
    known = [key for key in _LINKS if key.replace("_", "") == name.replace("_", "").replace("focal", "").lower()]
    name = known[0] if known else name
    loss = LOSSES[name if name in LOSSES else "mse"]
    if not known or find_ignored_class(first) is not None:
        return loss, None
    threshold = 0.0 if getattr(first, "from_logits", False) else 0.5
    return loss, keras.metrics.MeanMetricWrapper(_accuracy, threshold=threshold, is_binary=_LINKS[name] == "sigmoid")


def has_users_loss(model: Any) -> bool:
    """Whether the user has written the model's `compute_loss`, or one of the losses of its `compile()`."""
    return _overrides(model, "compute_loss") or not all(map(is_library_loss, _list_compiled_losses(model)))


def _list_compiled_losses(model: Any) -> list[Any]:
    """The function or object for each loss of `compile()`. Keras chooses among its cross entropies for two names."""
    keras = import_keras()
    losses = [loss for loss in keras.tree.flatten(getattr(model, "loss", None)) if loss is not None]
    return [keras.losses.get("categorical_crossentropy" if loss in ("crossentropy", "ce") else loss) for loss in losses]


def _accuracy(labels: Tensor, output: Tensor, threshold: float, is_binary: bool) -> Any:
    metrics = import_keras().metrics
    if is_binary or output.shape[-1] == 1:
        return metrics.binary_accuracy(labels, output, threshold)
    is_one_hot = labels.shape == output.shape
    accuracy = metrics.categorical_accuracy if is_one_hot else metrics.sparse_categorical_accuracy
    return accuracy(labels, output)


def _order_labels(model: Any, sample: ProbeBatch) -> tuple[int, ...]:
    """Where each output finds its labels, if they are a group whose members have the outputs' names."""
    names = name_outputs(model)
    if sample.schema:
        for members in sample.schema.layout.members.values():
            if set(members) == set(names) and members != names:
                return tuple(members.index(name) for name in names)
    return ()


def _is_built_in(metric: Metric) -> bool:
    return not isinstance(metric, (CustomMetric, ClassificationMetric, ObjectMetric))


def _on_probabilities(metric: Metric, link: str) -> Metric:
    """The metric for a step that gives logits; those that only compare outputs need no change."""
    is_error = _is_built_in(metric) and metric.function in (METRICS["mae"].function, METRICS["mse"].function)
    if link and (is_error or isinstance(metric, CustomMetric)):
        return replace(metric, function=partial(_call_on_probabilities, metric.function, link))
    return metric


def _call_on_probabilities(function: Callable[..., Any], link: str, output: Any, *arguments: Any) -> Any:
    convert = Tensor.sigmoid if link == "sigmoid" else partial(Tensor.softmax, dim=1)
    return function(map_tensors(output, convert), *arguments)


def _choose_optimizers(job: JobPlan, model: Any) -> JobPlan:
    """Return the job with the compiled optimizer as `get_optimizer`, and optimizers that apply the constraints."""
    if getattr(model, "optimizer", None) is not None and job.builder.get_optimizer is None:
        job = job.add(builder=copy.copy(job.builder))
        job.builder.get_optimizer = CompiledOptimizer.shared(model.optimizer)
        algo = job.algo.for_builder(job.builder)  # which is another one if an `Algo` has no optimizer
        if algo is not job.algo and job.torch_optimizer and not isinstance(job.loss.step.training, TrialStep):
            earlier = job.auto_scale.earlier if job.auto_scale else None
            job = job.add(is_optimizer_chosen=True).with_algo(algo).choose_scale(earlier)
    if job.torch_optimizer and (compiled := find_compiled_optimizer(job)):
        compiled.switch_on(job.torch_optimizer.settings)
    if not any(variable.constraint for variable in model.trainable_weights):
        return job
    algorithm = copy.copy(job.algorithm)
    if algorithm.worker_optimizer is not None:
        algorithm.worker_optimizer = ConstrainedSpec(**vars(algorithm.worker_optimizer))
    return job.add(algorithm=algorithm, optimizer=job.optimizer and ConstrainedSpec(**vars(job.optimizer)))


def _refuse_unread_compile(job: JobPlan) -> None:
    """Raises OptionsError if a new training would have defaults in place of another `compile()` of an .h5 file."""
    path = job.builder.source.weights_file if isinstance(job.builder, ModelPytorch) else None
    if not (path and job.trains) or job.earlier.stored_digest:
        return
    stored = find_unread_compile(path)
    flags = []
    is_other_loss = stored.get("loss_weights") or _is_other_loss(stored.get("loss"), job.loss)
    if job.loss.step.prefers_model_loss and not job.loss.step.training and is_other_loss:
        flags.append("--loss")
    if job.torch_optimizer and not job.is_optimizer_chosen and (optimizer := stored.get("optimizer_config")):
        is_same = job.torch_optimizer.name == "adam" and _is_plain_adam(optimizer, job.has_user_rate)
        if not is_same:
            flags.append("--optimizer")
    if flags:
        raise OptionsError(f"{path}: its compile() is not read from an .h5 file: give {' and '.join(flags)}")


def _is_plain_adam(stored: Mapping[str, Any], has_user_rate: bool) -> bool:
    settings = dict(stored["config"])
    if has_user_rate:
        settings |= {"learning_rate": 1e-3, "lr": 1e-3}
    values = [(settings.get(name, usual), usual) for name, usual in _PLAIN_ADAM.items()]
    are_usual = all(isinstance(value, float) and math.isclose(value, usual, rel_tol=1e-6) for value, usual in values)
    is_adam = stored["class_name"].lower().removeprefix("custom>") == "adam"
    return is_adam and are_usual and not any(map(settings.get, _ADAMS_EXTRAS))


def _is_other_loss(stored: Any, loss: Loss) -> bool:
    """Whether the loss of an .h5 file, which is a name, an object or one for each output, is not `loss`."""
    if isinstance(stored, dict) and "class_name" in stored:
        has_options = stored["config"].get("label_smoothing") or stored["config"].get("ignore_class") is not None
        return bool(has_options) or _is_other_loss(stored["class_name"], loss)
    if isinstance(stored, dict | list):
        return any(_is_other_loss(one, loss) for one in (stored.values() if isinstance(stored, dict) else stored))
    name = str(stored).lower().replace("_", "").removeprefix("sparse")  # nnlo's cross entropy takes class numbers too
    return stored is not None and name != loss.name.replace("_", "")


def _warn_of_other_loss(loss: Loss, model: Any, step: KerasStep) -> None:
    # `model.loss` does not tell whether `compile()` was given a loss, since a subclass may assign to it.
    stored = getattr(model, "_compile_config", None)
    arguments = {} if stored is None else stored.config
    if step.is_compiled or arguments.get("loss") is None:
        return
    if step.training or not _is_compiled_loss(loss, arguments):
        used = "the step's loss" if step.training else loss.name
        LOG.warning("the loss of the model's compile() is not used, since nnlo trains %s: choose with --loss", used)


def _warn_of_unused(job: JobPlan, model: Any, step: KerasStep) -> None:
    spec = job.torch_optimizer
    # A GAN calls `compile()` without an optimizer, and gets Keras' default, which its step could not use anyway.
    has_own_optimizers = isinstance(step.training, TrialStep)
    if getattr(model, "optimizer", None) is not None and not has_own_optimizers and not find_compiled_optimizer(job):
        flag = "--optimizer" if job.algorithm.worker_optimizer is None else "--worker-optimizer"
        advice = f"since this mode takes steps of its own, whose rate is {job.algorithm.rate_flag}"
        if spec:
            advice = f"but {spec.name}: to use it, give {flag} {MODEL_OPTIMIZER}"
        LOG.warning("the optimizer of the model's compile() is not used, %s", advice)
    if model._compile_metrics is not None and step.tracker is None:
        LOG.warning(
            "the metrics of the model's compile() are not recorded if the run has --metrics, a step, or weighted "
            "labels with a loss of nnlo's: name them in --metrics"
        )


def _is_compiled_loss(loss: Loss, arguments: Mapping[str, Any]) -> bool:
    """Whether `compile()` has `loss` for each output, as a name, a function or an object, and no weights for them."""
    if arguments.get("loss_weights") is not None:
        return False
    try:
        return all(_is_same(loss, compiled) for compiled in import_keras().tree.flatten(arguments.get("loss")))
    except Exception:  # Keras checks a loss only at its first use, so an unused loss may be anything
        return False


def _is_same(loss: Loss, compiled: Any) -> bool:
    if compiled is None or compiled in ("crossentropy", "ce"):  # an output without a loss, or Keras' own choice
        return False
    compiled = import_keras().losses.get(compiled)
    if given := find_keras_loss(loss):
        return given is compiled or _describe(given) == _describe(compiled)
    if loss.name not in LOSSES or loss.function is not LOSSES[loss.name].function:
        return loss.function is compiled
    # A loss by name takes logits or probabilities, whichever the model gives.
    return _describe(compiled, ignored="from_logits") == (loss.name.replace("_", ""), {})


def _describe(loss: Any, ignored: str = "") -> tuple[Any, dict[str, Any]]:
    """A name that the function and the class of a loss of Keras share, and its settings that are not the defaults.

    A loss of the user's stands for itself.
    """
    losses = import_keras().losses
    name = getattr(loss, "__name__", "")
    if name and getattr(losses, name, None) is loss:
        return name.replace("_", ""), {}
    if getattr(losses, type(loss).__name__, None) is not type(loss):
        return loss, {}
    defaults = type(loss)().get_config()
    settings = {key: value for key, value in loss.get_config().items() if key not in ("name", ignored)}
    changed = {key: repr(value) for key, value in settings.items() if repr(value) != repr(defaults.get(key))}
    return type(loss).__name__.lower(), changed
