"""Gives a job its weighted loss, for which the ranks read the training labels once, each a share of them."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import nn

from nnlo.adapter import adapter_of
from nnlo.comm.agreement import run_and_gather, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.base import Arrays, Data, as_list, count_batch, count_rows, split_batch
from nnlo.data.datasets.loader import make_evaluation_order
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.index import SampleIndex
from nnlo.data.loader import copy_to_tensor
from nnlo.data.plan import ProbeBatch
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import raise_if_io_error
from nnlo.logs import LOG
from nnlo.manager.data_probe import add_data_hint, read_first_batch, read_first_rows, read_on_all, reads_with_rank_zero
from nnlo.manager.data_setup.readers import unsharded_copy
from nnlo.manager.data_setup.samples import index_training_data, require_samples
from nnlo.model import Loss
from nnlo.model.batch_step import BatchStep, StepResult
from nnlo.model.checks import check_result, run_step, with_input_names
from nnlo.model.inputs import split_labels
from nnlo.model.inspect.state import SavedState, preserve_state
from nnlo.model.label_weights import BALANCED, LabelForm, Weighting, balanced_class_weights
from nnlo.model.own_loss import find_label_name
from nnlo.model.replica import batch_on_device, place_objective, try_on_device
from nnlo.model.step.modes import eval_mode
from nnlo.model.weighted_loss import LabelWeightedLoss, OutputScale, apply_weighting
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.placement import device_of
from nnlo.tensors.structure import map_tensors
from nnlo.training.plan.job_plan import JobPlan

#: The most elements of labels that are read at once.
_ELEMENTS_AT_ONCE = 1 << 22

#: What a rank has counted: its samples, and for each output the labels of each class and their total sample weight.
_Counts = tuple[int, list[list[list[float]]]]


def weighted_loss(job: JobPlan) -> Loss:
    """The job's loss with the weights that its data ask for, as far as that is known without reading them.

    Raises:
        OptionsError: for invalid weights, a loss or metric that cannot take them, or other weights for validation.
    """
    weighting = weighting_of(job.data)
    validation = weighting_of(job.val_data)
    if validation.has_sample_weights != weighting.has_sample_weights:
        raise OptionsError(
            "only one of data and val_data has sample weights: give both a sample_weights_name "
            "(--test-sample-weights-name needs --sample-weights-name)"
        )
    for name in ("class_weights", "ignore_label"):
        if getattr(validation, name) not in (None, getattr(weighting, name)):
            raise OptionsError(f"the {name} of data applies to validation too: give it only to data, not to val_data")
    return apply_weighting(job.loss, job.metrics, weighting)


def weighting_of(data: Data) -> Weighting:
    """The weights that `data` asks for. Raises OptionsError if they are invalid."""
    return Weighting.of(data.has_sample_weights, data.class_weights, data.ignore_label)


def with_label_weights(data: Data, weighting: Weighting) -> Data:
    """The data or a copy, with the class weights and the label to ignore of `Algo`: readers and splits look there.

    Raises:
        OptionsError: If the data have other weights, or another label to ignore.
    """
    for name in ("class_weights", "ignore_label"):
        value = getattr(weighting, name)
        if value is None:
            continue
        if getattr(weighting_of(data), name) not in (None, value):
            raise OptionsError(f"the {type(data).__name__} has other {name} than the loss was given: drop one of them")
        data = copy.copy(data)
        setattr(data, name, value)
    return data


def has_balanced_weights(job: JobPlan) -> bool:
    """Whether the class weights depend on the training labels."""
    return weighting_of(job.data).class_weights == BALANCED


async def resolve_weights(transport: Transport, job: JobPlan, module: nn.Module, is_replicated: bool = False) -> Loss:
    """Return the loss with the weights of classes and samples, the same on every rank. The model stays as it is.

    An evaluation reads the training data only for balanced class weights. If the data `is_replicated`, every worker
    makes all batches, so each process has to read all labels.

    Raises:
        OptionsError: on every rank, if the weights do not fit the model.
        DataError: on every rank, if weights are not finite or their total is not positive.
    """
    if adapter_of(module).computes_loss(job):
        return job.loss
    loss = weighted_loss(job)
    if not isinstance(loss, LabelWeightedLoss) or not (job.trains or has_balanced_weights(job)):
        return loss
    data = unsharded_copy(job)
    index = None
    if not data.makes_batches:
        flag = "--train-data" if job.trains else f"--class-weights {BALANCED} counts the labels of --train-data"
        index, _ = await index_training_data(transport, job, data, warns=False)
        await run_on_all(transport, partial(require_samples, index, 1, flag))
    sample = await read_on_all(transport, partial(_read_sample, data, index))
    inspect = partial(_inspect_labels, job, module, loss, sample, warns=transport.rank == 0)
    forms, elements = await run_on_all(transport, inspect)
    counting_ranks = transport.size
    if index is None or is_replicated:
        counting_ranks = 1
        reads = reads_with_rank_zero(transport) if is_replicated else transport.rank == 0
        labels = _read_batch_labels(data, index, module, 0, 1) if reads else iter(())
    elif isinstance(data, DatasetData):
        labels = _read_batch_labels(data, index, module, transport.rank, transport.size)
    else:
        labels = _own_file_labels(transport, data, index, elements, job.config.fault_tolerance.on_bad_file == "skip")
    rank_counts = await run_and_gather(transport, partial(_count, loss.weighting, forms, labels))
    scales = await run_on_all(transport, partial(_output_scales, loss.weighting, rank_counts[:counting_ranks]))
    return LabelWeightedLoss(loss.unweighted, loss.weighting, scales)


def count_classes(job: JobPlan, module: nn.Module, sample: ProbeBatch) -> list[int]:
    """The number of classes of each output, for a job with class weights. Raises OptionsError if they do not fit."""
    loss = weighted_loss(job)
    assert isinstance(loss, LabelWeightedLoss)
    forms, _ = _inspect_labels(job.add(loss=loss), module, loss, sample, warns=False)
    return [form.classes for form in forms]


def _read_sample(data: Data, index: SampleIndex | None) -> ProbeBatch:
    sample = read_first_batch(data) if index is None else read_first_rows(data, index)
    if sample is None:
        raise DataError(f"generate_data() of {type(data).__name__} yields no sample: it must yield (x, y) batches")
    return sample


def _inspect_labels(
    job: JobPlan, module: nn.Module, loss: LabelWeightedLoss, sample: ProbeBatch, warns: bool
) -> tuple[list[LabelForm], int]:
    """Try the model on a few samples; returns the form of each output's labels, and the labels in one sample."""
    dtype = parameter_dtype(module)
    batch = sample.to_batch(dtype)
    loss = loss.with_step(adapter_of(module).adapt_job(job.add(loss=loss), sample).loss.step)
    loss = with_input_names(loss, module, sample.feature_names)
    x, y = batch_on_device(batch, module)

    def try_batch() -> StepResult:
        with preserve_state(module, is_sparing=not job.trains) as state, eval_mode(module):
            if job.loss.step.prefers_model_loss and type(loss.step) is BatchStep:
                _check_own_loss(state, x, y, loss, warns)
            result = run_step(module, x, y, loss, validates=True)
            metrics = () if job.has_default_metrics else job.metrics
            check_result(result, *place_objective(loss, metrics, device_of(module), module))
        return result

    with add_data_hint(sample.schema):
        result = try_on_device(module, try_batch)
    target = map_tensors(result.labels, torch.Tensor.cpu)
    labels, _ = loss.weighting.split(target)
    return loss.forms(result.output, target), sum(array[0].numel() for array in labels)


def _check_own_loss(state: SavedState, x: Any, y: Any, loss: LabelWeightedLoss, warns: bool) -> None:
    """Raises OptionsError if weighting would replace the model's own loss; warns if the batch would not call for it."""
    step = replace(loss.step, prefers_model_loss=True)
    flags = loss.weighting.flags
    if run_step(state.module, x, y, loss.with_step(step), validates=True).loss is not None:
        raise OptionsError(
            f"{flags}: the model computes its own loss, which cannot be weighted: name a --loss to train in its place, "
            "or weight it in a step"
        )
    if warns and find_label_name(step, state, x, y):
        LOG.warning("%s: %s is trained in place of the model's own loss: name it as --loss to say so", flags, loss.name)


def _read_batch_labels(
    data: Data, index: SampleIndex | None, module: nn.Module, first: int, step: int
) -> Iterator[Any]:
    """The labels of the batches `first`, `first + step`, ... of a dataset, or of all batches of a generator."""
    batches: Iterable[tuple[Any, Any]]
    if isinstance(data, DatasetData) and index is not None:
        order = make_evaluation_order(data, index, 0)
        own = range(first, order.batches, step)
        batches = (split_batch(data.read_batch(order.rows(0, k), k)) for k in own)
    else:
        batches = data.checked_batches()
    for x, y in batches:
        if count_batch(x, y):
            yield split_labels(module, x)[1] if y is None else y


def _own_file_labels(
    transport: Transport, data: Data, index: SampleIndex, elements: int, skips: bool
) -> Iterator[Arrays]:
    """This rank's share of the labels in files, piece by piece."""
    step = min(max(1, _ELEMENTS_AT_ONCE // elements), -(-index.samples // transport.size))
    if data.whole_files:
        step = max(step, index.max_file_samples)
    for start in range(transport.rank * step, index.samples, transport.size * step):
        for file, spans in index.by_file(start, min(start + step, index.samples)):
            try:
                yield data.read_labels(file, spans)
            except (DataError, OSError) as error:
                raise_if_io_error(file, error)
                if not skips:
                    raise


def _count(weighting: Weighting, forms: Sequence[LabelForm], labels: Iterator[Arrays]) -> _Counts:
    totals = [torch.zeros(2, form.classes, dtype=torch.float64, device="cpu") for form in forms]
    samples = 0
    for y in labels:
        arrays, weights = weighting.split([copy_to_tensor(array, torch.float64).cpu() for array in as_list(y)])
        samples += count_rows(y)
        for total, form, array in zip(totals, forms, arrays, strict=True):
            total += torch.stack([form.class_totals(array, None), form.class_totals(array, weights)])
    return samples, [total.tolist() for total in totals]


def _output_scales(weighting: Weighting, rank_counts: Sequence[_Counts]) -> list[OutputScale]:
    """The class weights and the mean weight of each output, from what all ranks have counted."""
    samples = sum(count for count, _ in rank_counts)
    by_output = list(zip(*(totals for _, totals in rank_counts), strict=True))
    scales = []
    for number, by_rank in enumerate(by_output, 1):
        counts, weights = torch.tensor(by_rank, dtype=torch.float64, device="cpu").sum(0)
        table: torch.Tensor | None
        if weighting.class_weights == BALANCED:
            table = balanced_class_weights(counts)
        else:
            table = weighting.explicit_class_weights(len(counts))
        total = float(weights.sum() if table is None else weights @ table)
        if not total > 0:
            output = f" of output {number}" if len(by_output) > 1 else ""
            raise DataError(
                f"{weighting.flags}: the weights of the training labels{output} add up to {total:g}, and a mean needs "
                "a total above 0: correct the weights or the labels"
            )
        scales.append(OutputScale(table, total / samples))
    return scales
