"""Weights of samples that come from no file: an array beside a dataset, or the third item of each batch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from nnlo.errors import DataError, OptionsError
from nnlo.tensors.structure import is_array


@dataclass(frozen=True)
class SampleWeights:
    """Appends the weights of a batch's samples to its labels, which is where the loss looks for them.

    Attributes:
        values: The weight of each row of the dataset; None if the batches are (x, y, weights).
        is_optional: Whether a batch may also be (x, y), whose samples then have the weight 1.
    """

    values: np.ndarray[Any, Any] | None = None
    is_optional: bool = False

    @classmethod
    def of(cls, given: Any) -> SampleWeights:
        """The weights for what a user gives: a number for each sample, or True. Raises OptionsError."""
        if given is True:
            return cls()
        try:
            return cls(as_numbers(given, "weight"))
        except (TypeError, ValueError) as error:
            raise OptionsError(
                f"sample_weights: {error}: give a number for each sample, or True for batches (x, y, weights)"
            ) from None

    def attach(self, batch: Any, rows: Any = None) -> tuple[Any, list[Any]]:
        """The batch of the dataset's `rows` as (x, [labels, weights]). Raises DataError if it has another form."""
        size = len(batch) if isinstance(batch, (tuple, list)) else 0
        has_own = size == 3 and self.values is None
        is_pair = size == 2 and (self.values is not None or self.is_optional)
        labels = []
        if has_own or is_pair:
            labels = list(batch[1]) if isinstance(batch[1], (tuple, list)) else [batch[1]]
        if not labels or not all(map(is_array, labels)):
            form = "(x, y, weights)" if self.values is None else "(x, y)"
            raise DataError(
                f"sample_weights needs batches {form} of arrays: give such batches, name the labels of dicts by "
                "labels_name, or weight the loss in a step"
            )
        if has_own:
            try:
                weights = as_numbers(batch[2], "weight")
            except (TypeError, ValueError) as error:
                raise DataError(f"sample_weights: in a batch, {error}: give a number for each sample") from None
        elif self.values is None:
            weights = np.ones(len(labels[0]))
        else:
            weights = self.values[rows]
        return batch[0], [*labels, torch.from_numpy(weights) if isinstance(labels[0], torch.Tensor) else weights]


def as_numbers(given: Any, noun: str) -> np.ndarray[Any, Any]:
    """A copy of a finite number for each sample, as float64 of shape (N,). Raises TypeError or ValueError."""
    if isinstance(given, torch.Tensor):
        given = given.detach().cpu().double().numpy()
    numbers = np.array(given, dtype=np.float64)
    if not numbers.ndim or numbers.size != len(numbers):
        raise ValueError(f"the {noun}s have the shape {numbers.shape}")
    numbers = numbers.reshape(-1)
    is_valid = np.abs(numbers) <= np.finfo(np.float32).max
    if not is_valid.all():
        raise ValueError(f"the {noun} in row {is_valid.argmin()} is {numbers[is_valid.argmin()]:g}")
    return numbers
