"""Checks of the data without training: numbers of samples, their form, the range of their values, and errors."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch

from nnlo.data.base import Array, Arrays, Data, are_empty_labels, as_list, count_batch, count_rows, describe_form
from nnlo.data.buffer import storage_dtype
from nnlo.data.loader import as_batch, labels_dtype
from nnlo.errors import DataError
from nnlo.tensors.structure import list_arrays

#: Bytes checked at a time, if a file can be read in parts.
SLICE_BYTES = 8 << 20

#: Called with features, labels and the number of their first row; returns what does not fit the model, or "".
ModelCheck = Callable[[Arrays, Arrays, int], str]


@dataclass
class ArrayStats:
    """Statistics of one array over all batches.

    Attributes:
        name: The array and its form, such as "x float (8)".
        low: The lowest finite value; None for complex numbers.
        high: The highest, likewise.
        first_bad: The first row with a NaN or an infinite value.
        too_large: The model's type, if a value is finite as stored and infinite in that type.
    """

    name: str
    low: float | None = None
    high: float | None = None
    nans: int = 0
    infs: int = 0
    first_bad: int | None = None
    too_large: str = ""

    def add(self, array: Array, first_row: int, dtype: torch.dtype) -> None:
        """Add rows, of which the first is sample number `first_row`; floats are converted to `dtype` for training."""
        finite = np.isfinite(array)
        if array.dtype.kind == "f" and float(np.finfo(array.dtype).max) > torch.finfo(dtype).max:
            fits = np.abs(array) <= torch.finfo(dtype).max
            self.too_large = self.too_large or (str(dtype).removeprefix("torch.") if (fits != finite).any() else "")
            finite = fits
        if not finite.all():
            nans = int(np.isnan(array).sum())
            self.nans += nans
            self.infs += int((~finite).sum()) - nans
            if self.first_bad is None:
                self.first_bad = first_row + int(np.nonzero(~finite)[0][0])
            array = array[finite]
        if array.size and array.dtype.kind != "c":
            low = array.min().item()
            high = array.max().item()
            self.low = low if self.low is None else min(self.low, low)
            self.high = high if self.high is None else max(self.high, high)

    def __str__(self) -> str:
        text = self.name if self.low is None else f"{self.name} {self.low:.6g} .. {self.high:.6g}"
        if self.first_bad is None:
            return text
        where = f" in {self.too_large}" if self.too_large else ""
        return f"{text}, {self.nans} NaN and {self.infs} inf{where}, the first in row {self.first_bad}"


@dataclass
class CheckReport:
    """The result of checking one file, or one epoch of a generator.

    Attributes:
        form: The types and shapes of one sample.
        fault: Why the data cannot be used; empty if they can.
        misfit: What does not fit the model; empty if all does.
    """

    name: str
    samples: int = 0
    form: str = ""
    fault: str = ""
    misfit: str = ""
    values: list[ArrayStats] = field(default_factory=list)

    def add(self, x: Any, y: Arrays | None, dtype: torch.dtype) -> None:
        """Add the next samples, for a model of type `dtype`. Raises DataError if they cannot be trained on."""
        if y is None:  # the arrays of such a batch may differ from those of the next in number and shape
            self.values = self.values or [ArrayStats("floats")]
            for array in list_arrays(as_batch(x, None, torch.float64).x):
                if array.is_floating_point() and array.layout is torch.strided:
                    self.values[0].add(array.double().reshape(1, -1).numpy(force=True), self.samples, dtype)
            self.samples += count_batch(x, y)
            return
        if are_empty_labels(y):
            y = []
        arrays = [np.asarray(array) for array in (*as_list(x), *as_list(y))]
        for array in arrays:
            storage_dtype(array.dtype, torch.float32)
        if not self.values:
            self.form = describe_form(arrays)
            for letter, side in (("x", x), ("y", y)):
                for i, array in enumerate(as_list(side)):
                    name = f"{letter}[{i}]" if isinstance(side, (list, tuple)) else letter
                    self.values.append(ArrayStats(f"{name} {describe_form([array])}"))
        if self.form != describe_form(arrays):
            raise DataError(f"{self.name}: samples of form {describe_form(arrays)} after samples of form {self.form}")
        for i, (values, array) in enumerate(zip(self.values, arrays, strict=True)):
            values.add(array, self.samples, dtype if i < len(as_list(x)) else labels_dtype(dtype))
        self.samples += count_rows(x)

    def __str__(self) -> str:
        if self.fault:
            return f"WRONG {self.fault}"
        texts = [f"{'WRONG ' * self.has_errors}{self.name}: {self.samples} samples", *map(str, self.values)]
        return "; ".join([*texts, self.misfit] if self.misfit else texts)

    @property
    def has_errors(self) -> bool:
        return bool(self.fault or self.misfit) or any(values.first_bad is not None for values in self.values)


def check_file(
    data: Data, file: str, name: str | None = None, trial: ModelCheck | None = None, dtype: torch.dtype = torch.float32
) -> CheckReport:
    """Check one file, reading it in parts unless `data` can only load it whole. `name` is for the report."""
    return _check_batches(name or file, _read_slices(data, file), trial, dtype)


def check_generator(data: Data, trial: ModelCheck | None = None, dtype: torch.dtype = torch.float32) -> CheckReport:
    """Check one epoch of `generate_data`."""
    name = f"generate_data() of {type(data).__name__}, worker {data.worker + 1}"
    batches = data.checked_batches()
    if data.keeps_types:  # the model is tried on them as they are, and their shapes may vary
        batches = ((x if y is None else (x, y), None) for x, y in batches)
    return _check_batches(name, batches, trial, dtype)


def _check_batches(
    name: str, batches: Iterable[tuple[Arrays, Arrays]], check_model: ModelCheck | None, dtype: torch.dtype
) -> CheckReport:
    """Check all batches, up to the first that cannot be used."""
    result = CheckReport(name)
    try:
        for x, y in batches:
            first_row = result.samples
            result.add(x, y, dtype)
            if check_model and not result.misfit:
                result.misfit = check_model(x, y, first_row)
    except DataError as error:
        result.fault = str(error) if name in str(error) else f"{name}: {error}"
    except OSError as error:
        result.fault = f"{name}: {error.strerror or error}"
    return result


def _read_slices(data: Data, file: str) -> Iterator[tuple[Arrays, Arrays]]:
    """All samples of a file, in slices of about SLICE_BYTES if it can be read in parts."""
    if data.whole_files:
        yield data.read_rows(file, 0, None)
        return
    samples = data.count_file(file)
    first = data.read_rows(file, 0, 1)
    sample_bytes = sum(np.asarray(array).nbytes for array in (*as_list(first[0]), *as_list(first[1])))
    step = max(1, SLICE_BYTES // max(1, sample_bytes))
    for start in range(0, max(1, samples), step):
        yield data.read_rows(file, start, start + step)
