"""The form in which batches and their scores travel between ranks: pickled in `rounds`, and plain for assistants."""

from __future__ import annotations

import io
import json
import pickle
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from nnlo.errors import describe_error
from nnlo.model.batch_step import StepResult
from nnlo.model.metrics import DatasetMetric, Metric
from nnlo.model.step.evaluation import BatchScore
from nnlo.storage.serialize import Tree, save_to_bytes
from nnlo.tensors.named import compute_checksum
from nnlo.tensors.placement import HOST, sum_dtype
from nnlo.tensors.structure import list_arrays, map_tensors

#: A worker gets pieces only if it computes this batch to the same bits as rank 0. They differ with another kind
#: of processor, or if training has changed what is not exchanged. The first batch would hide a model's memory.
CHECK_BATCH = 1


class CannotShare(Exception):
    """Why rank 0 has to go on alone."""


def needs_outputs(metrics: Sequence[Metric]) -> bool:
    """Whether a metric is computed over the whole data set, for which rank 0 needs all outputs and labels."""
    return any(isinstance(metric.for_validation(), DatasetMetric) for metric in metrics)


def copy_tensors(value: Any) -> Any:
    """Copy nested tensors, since a model or a generator may reuse their memory for the next batch."""
    return map_tensors(value, lambda tensor: tensor.detach().clone().requires_grad_(tensor.requires_grad))


def trim_score(score: BatchScore, metrics: Sequence[Metric], copy: Callable[[Any], Any] = copy_tensors) -> BatchScore:
    """The score with only what `Evaluation.add` reads. This does not wait for a device."""
    result = score.result
    output, labels = copy([result.output, result.labels]) if needs_outputs(metrics) else (None, None)
    return score._replace(result=StepResult(output, labels, None, result.weight, copy_tensors(dict(result.numbers))))


def pack_score(score: BatchScore) -> Tree:
    """A trimmed score as a tree."""
    result = score.result
    sums = score.sums.tolist()
    counts = [score.weighted_outputs, score.samples, score.batch_size]
    return [result.output, result.labels, result.weight, result.numbers, score.weight, sums, *counts]


def unpack_score(tree: Tree, device: torch.device = HOST) -> BatchScore:
    """Rebuild a score from the tree that `pack_score` has made, for an evaluation on `device`."""
    output, labels, step_weight, numbers, weight, sums, *counts = tree
    result = StepResult(output, labels, None, step_weight, numbers)
    sums = torch.tensor(sums, dtype=sum_dtype(device), device="cpu")
    return BatchScore(result, weight, sums.to(device), *counts)


def pack(value: Any, device: torch.device | None = None) -> bytes:
    """Pickle a value. Its tensors on a GPU or on `device` will go to the receiver's device. Raises CannotShare."""
    file = io.BytesIO()
    pickler = _HostPickler(file, device)
    try:
        pickler.dump(value)
        return pickle.dumps([file.getvalue(), pickler.tensors and save_to_bytes(pickler.tensors)])
    except Exception as error:
        raise CannotShare(
            f"a batch or an output cannot be pickled ({describe_error(error)}): use plain tensors"
        ) from error


def unpack(message: bytes, device: torch.device = HOST) -> Any:
    """The value that `pack` has got, for a rank that computes on `device`."""
    outline, saved = pickle.loads(message)
    tensors = torch.load(io.BytesIO(saved), weights_only=False) if saved else []
    return _DeviceUnpickler(io.BytesIO(outline), tensors, device).load()


class _HostPickler(pickle.Pickler):
    """Puts the tensors aside as copies on the CPU. A view would be pickled with all of its base."""

    def __init__(self, file: io.BytesIO, device: torch.device | None) -> None:
        super().__init__(file)
        self._device = device
        self.tensors: list[Tensor] = []

    def persistent_id(self, value: Any) -> tuple[int, bool, bool] | None:
        if not isinstance(value, Tensor):
            return None
        self.tensors.append(value.detach().to("cpu", copy=True))
        stays_on_cpu = value.is_cpu and self._device != HOST
        return len(self.tensors) - 1, stays_on_cpu, value.requires_grad


class _DeviceUnpickler(pickle.Unpickler):
    """Puts the tensors of a `_HostPickler` back into their places."""

    def __init__(self, file: io.BytesIO, tensors: Sequence[Tensor], device: torch.device) -> None:
        super().__init__(file)
        self._tensors = tensors
        self._device = device

    def persistent_load(self, key: tuple[int, bool, bool]) -> Tensor:
        number, stays_on_cpu, requires_grad = key
        return self._tensors[number].to(HOST if stays_on_cpu else self._device).requires_grad_(requires_grad)


def compute_digest(score: BatchScore) -> str:
    """A text that differs if a bit of the score does, or of the model's output."""
    outputs = [compute_checksum(torch.as_tensor(array, device="cpu")) for array in list_arrays(score.result.output)]
    return json.dumps([outputs, score.sums.tolist(), score.weight, dict(score.result.numbers)])


def pack_plain_score(score: BatchScore, metrics: Sequence[Metric]) -> Tree:
    """The score as a tree that needs no pickle. Raises TypeError if the outputs or labels cannot be sent unchanged."""
    return pack_score(trim_score(score, metrics, _copy_plain))


def _copy_plain(value: Any) -> Any:
    """Copy nested tensors, since a model may reuse the memory of its output. Raises TypeError for other objects."""
    if type(value) is Tensor and value.is_contiguous():  # the order of a metric's sums may depend on strides
        return value.clone()
    if type(value) in (list, tuple):
        return type(value)(map(_copy_plain, value))
    if type(value) is dict:
        return {key: _copy_plain(item) for key, item in value.items()}
    if value is None:
        return None
    raise TypeError(f"a metric needs outputs and labels, and this {type(value).__name__} cannot be sent as it is")
