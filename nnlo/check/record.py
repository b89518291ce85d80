"""What one process has seen of a run. Tensors are kept as a few numbers, so that a record of any model is small."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from nnlo.tensors.named import as_real
from nnlo.tensors.sharded import is_sharded
from nnlo.tensors.structure import list_arrays

Numbers = NDArray[np.float64]

_SKETCH_SIZE = 32


class RowSums(NamedTuple):
    """The shape of an array, and for each row the sum of a function of its elements that tells values apart."""

    shape: tuple[int, ...]
    sums: Numbers


class Place(NamedTuple):
    """The input or the output of a layer."""

    layer: str
    is_input: bool
    is_model: bool = False
    is_batch_norm: bool = False


@dataclass
class ObservedStep:
    """A step of an optimizer.

    Attributes:
        weights: The `sketch` of the weights before the step.
        gradient: The `sketch` of the gradient.
        arrays: The inputs and outputs of the layers since the step before, in their order.
        has_drawn: Whether the loop has drawn from NumPy's or Python's global generator, after its last batch.
    """

    weights: Numbers
    gradient: Numbers
    arrays: list[tuple[Place, list[RowSums]]]
    has_drawn: bool


@dataclass
class Record:
    """A run in one process, or on one rank.

    Attributes:
        steps: The steps of all optimizers.
        batches: The arrays of each training batch.
        notes: By step or batch, what its random numbers follow from: a message for the user, a tab, and details.
        omissions: What this run leaves unchecked, beyond what all do.
        is_lossy: Whether the gradients are compressed.
        failure: Why the run has ended early, as a sentence about the script without its subject.
        is_wrong_use: Whether that is the user's wrong use of nnlo, or of the command.
    """

    steps: list[ObservedStep] = field(default_factory=list)
    batches: list[list[RowSums]] = field(default_factory=list)
    notes: dict[str, set[str]] = field(default_factory=dict)
    omissions: list[str] = field(default_factory=list)
    is_lossy: bool = False
    failure: str | None = None
    is_wrong_use: bool = False


def _read_values(array: Any) -> Numbers:
    if isinstance(array, np.ndarray):
        return np.asarray(array.real, np.float64)
    tensor = array.detach().full_tensor() if is_sharded(array) else array.detach()
    return np.asarray(as_real(tensor.to_dense().resolve_conj()).to("cpu", torch.float64).numpy(force=True))


def sketch(tensors: Sequence[Any]) -> Numbers:
    """A random projection of each tensor, which roughly keeps lengths and distances. None counts as zeros."""
    projections = np.zeros((len(tensors), _SKETCH_SIZE))
    for projection, tensor in zip(projections, tensors, strict=True):
        if tensor is not None:
            values = _read_values(tensor).ravel()
            factors = np.random.default_rng(0).standard_normal(len(values))
            projection += np.pad(values * factors, (0, -len(values) % _SKETCH_SIZE)).reshape(-1, _SKETCH_SIZE).sum(0)
    return projections.ravel()


def sum_rows(structure: Any) -> list[RowSums]:
    """The `RowSums` of the arrays in any structure. Scalars, such as a loss, have no rows and are left out."""
    found = []
    for array in list_arrays(structure):
        if array.ndim and not (getattr(array, "is_nested", False) or is_sharded(array)):
            values = np.sin(np.arcsinh(np.nan_to_num(_read_values(array))) + 1)
            found.append(RowSums(tuple(array.shape), values.sum(tuple(range(1, values.ndim)))))
    return found
