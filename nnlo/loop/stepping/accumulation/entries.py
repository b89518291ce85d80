"""Reads the dict that the function of `Run.accumulate` returns, and merges it over micro-batches and workers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum
from numbers import Integral, Real
from typing import Any, NamedTuple

from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.model.batch_step import StepResult
from nnlo.model.micro_batches.accumulation import average
from nnlo.model.micro_batches.merged import join_rows


class Gathered(IntEnum):
    """What the function of `Run.accumulate` has passed to `nnlo.gather`; the highest kind counts."""

    NOTHING = 0
    CONSTANTS = 1  # tensors without a gradient, such as labels
    OUTPUTS = 2  # then the loss is that of the global batch


class Entries(NamedTuple):
    """The dict that the function of `Run.accumulate` returns, for a micro-batch, a worker or the global batch.

    Attributes:
        values: The entries, without gradients.
        samples: The number of samples; 0 for a padding batch.
        weight: The divisor of the mean loss.
        counted: The divisor of the other means, which have no class weights.
    """

    values: dict[str, Any]
    samples: int
    weight: float
    counted: float


class MicroBatchScore(NamedTuple):
    """What a micro-batch has given: the numbers to log, and with `return_dict` all entries of the function's dict."""

    numbers: Mapping[str, Any]
    entries: Entries

    @classmethod
    def of(cls, result: StepResult, samples: int) -> MicroBatchScore:
        stated = result.terms if result.weight is None else result.weight
        weight = samples if stated is None or not samples else stated
        counted = weight if result.counted is None or not samples else result.counted
        return cls(result.numbers, Entries(result.output, samples, weight, counted))


def read_entries(returned: Any) -> dict[str, Any]:
    """The entries of the function's result, without gradients. Raises OptionsError unless all can be merged."""
    values: dict[str, Any] = {}
    for name, value in (returned if isinstance(returned, Mapping) else {"loss": returned}).items():
        if not isinstance(value, Tensor | Real):
            raise OptionsError(
                f"the function of run.accumulate() returns a {type(value).__name__} as '{name}': with return_dict, "
                "return only tensors and numbers"
            )
        if isinstance(value, Tensor):
            values[name] = value.detach().reshape(()) if name in ("loss", "samples") else value.detach()
        else:
            values[name] = int(value) if isinstance(value, Integral) else float(value)
    return values


def has_rows(value: Any) -> bool:
    return isinstance(value, Tensor) and value.dim() > 0


def merge_entries(parts: Sequence[Entries], gathered: Gathered) -> Entries:
    """Merge the entries of consecutive parts: rows are joined, whole numbers added, and other numbers averaged."""
    counted = [part for part in parts if part.samples] or parts[-1:]
    names = dict.fromkeys(name for part in counted for name in part.values)
    values = {name: _merge(name, [part for part in counted if name in part.values], gathered) for name in names}
    samples = sum(part.samples for part in parts)
    return Entries(values, samples, sum(part.weight for part in parts), sum(part.counted for part in parts))


def _merge(name: str, parts: Sequence[Entries], gathered: Gathered) -> Any:
    values = [part.values[name] for part in parts]
    last = values[-1]
    if has_rows(last):
        return join_rows(values, [part.samples for part in parts], bool(gathered))
    if name == "samples":
        return last if gathered is Gathered.OUTPUTS else sum(values)
    if isinstance(last, float) or (isinstance(last, Tensor) and last.is_floating_point()):
        return average(values, [part.weight if name == "loss" else part.counted for part in parts])
    if gathered:
        raise OptionsError(
            f"the function of run.accumulate() gathers, so nnlo cannot tell whether to add up the count '{name}': "
            "return a float, which is averaged, or a tensor with a row for each sample"
        )
    return sum(values)
