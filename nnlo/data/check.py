"""Checks of the data without training: numbers of samples, their form, the range of their values, and faults."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

import numpy as np
import torch

from nnlo.data.base import Array, Arrays, Data, as_list, form, rows
from nnlo.data.buffer import stored_type
from nnlo.data.loader import labels_type
from nnlo.errors import DataError

#: Bytes checked at a time, if a file can be read in parts.
SLICE_BYTES = 8 << 20

Judge = Callable[[Arrays, Arrays, int], str]
"""Called with features, labels and the number of their first row: says what does not fit the model, or returns ""."""


def suits(x: Arrays, y: Arrays, at: int) -> str:
    """The judge for checks without a model: everything fits."""
    return ""


@dataclass
class Values:
    """Statistics of one array over all batches; `first_bad` is the number of the first sample with a NaN or inf.

    `low` and `high` are the range of the finite values, None for complex numbers. `too_large` names the model's type
    if a value is finite as stored and infinite in that type.
    """

    name: str
    low: float | None = None
    high: float | None = None
    nans: int = 0
    infs: int = 0
    first_bad: int | None = None
    too_large: str = ""

    def add(self, array: Array, at: int, dtype: torch.dtype) -> None:
        """Add rows, of which the first is sample number `at`; floats are converted to `dtype` for training."""
        finite = np.isfinite(array)
        if array.dtype.kind == "f" and float(np.finfo(array.dtype).max) > torch.finfo(dtype).max:
            fits = np.abs(array) <= torch.finfo(dtype).max
            self.too_large = self.too_large or (str(dtype).removeprefix("torch.") if (fits != finite).any() else "")
            finite = fits
        if not finite.all():
            nans = int(np.isnan(array).sum())
            self.nans, self.infs = self.nans + nans, self.infs + int((~finite).sum()) - nans
            if self.first_bad is None:
                self.first_bad = at + int(np.nonzero(~finite)[0][0])
            array = array[finite]
        if array.size and array.dtype.kind != "c":
            lows, highs = [array.min().item()], [array.max().item()]
            self.low = min(lows if self.low is None else [self.low, *lows])
            self.high = max(highs if self.high is None else [self.high, *highs])

    def __str__(self) -> str:
        told = self.name if self.low is None else f"{self.name} {self.low:.6g} .. {self.high:.6g}"
        if self.first_bad is None:
            return told
        where = f" in {self.too_large}" if self.too_large else ""
        return f"{told}, {self.nans} NaN and {self.infs} inf{where}, the first in row {self.first_bad}"


@dataclass
class Report:
    """What was found in one file, or in one epoch of a generator.

    `fault` says why the data cannot be used, `misfit` what does not fit the model; both are empty if all is well.
    """

    name: str
    samples: int = 0
    form: str = ""
    fault: str = ""
    misfit: str = ""
    values: list[Values] = field(default_factory=list)

    def add(self, x: Arrays, y: Arrays, dtype: torch.dtype) -> None:
        """Add the next samples, for a model of type `dtype`. Raises DataError if they cannot be trained on."""
        arrays = [np.asarray(array) for array in (*as_list(x), *as_list(y))]
        for array in arrays:
            stored_type(array.dtype, torch.float32)
        if not self.values:
            forms = [f"{name} {form([array])}" for name, array in zip(names(x, y), arrays, strict=True)]
            self.form, self.values = form(arrays), [Values(told) for told in forms]
        if self.form != form(arrays):
            raise DataError(f"{self.name}: samples of form {form(arrays)} after such of form {self.form}")
        for place, (values, array) in enumerate(zip(self.values, arrays, strict=True)):
            values.add(array, self.samples, dtype if place < len(as_list(x)) else labels_type(dtype))
        self.samples += rows(y)

    def __str__(self) -> str:
        if self.fault:
            return f"WRONG {self.fault}"
        told = [f"{'WRONG ' * self.wrong}{self.name}: {self.samples} samples", *map(str, self.values)]
        return "; ".join([*told, self.misfit] if self.misfit else told)

    @property
    def wrong(self) -> bool:
        return bool(self.fault or self.misfit) or any(values.first_bad is not None for values in self.values)


def names(x: Arrays, y: Arrays) -> list[str]:
    """Names for the arrays of a batch: x and y, or x[0], x[1] and so on for a list."""
    sides = {"x": x, "y": y}
    return [
        f"{side}[{i}]" if isinstance(arrays, (list, tuple)) else side
        for side, arrays in sides.items()
        for i in range(len(as_list(arrays)))
    ]


def check_file(
    data: Data, file: str, name: str | None = None, trial: Judge = suits, dtype: torch.dtype = torch.float32
) -> Report:
    """Check one file, reading it in parts unless `data` can only load it whole."""
    return report(name or file, slices(data, file), trial, dtype)


def check_generator(data: Data, trial: Judge = suits, dtype: torch.dtype = torch.float32) -> Report:
    """Check one epoch of `generate_data`."""
    name = f"generate_data() of {type(data).__name__}, worker {data.worker + 1}"
    return report(name, data.checked_batches(), trial, dtype)


def report(name: str, batches: Iterable[tuple[Arrays, Arrays]], trial: Judge, dtype: torch.dtype) -> Report:
    """Check all batches, up to the first that cannot be used."""
    found = Report(name)
    try:
        for x, y in batches:
            at = found.samples
            found.add(x, y, dtype)
            found.misfit = found.misfit or trial(x, y, at)
    except DataError as error:
        found.fault = str(error) if name in str(error) else f"{name}: {error}"
    except OSError as error:
        found.fault = f"{name}: {error.strerror or error}"
    return found


def slices(data: Data, file: str) -> Iterator[tuple[Arrays, Arrays]]:
    """All samples of a file, in slices of about SLICE_BYTES if it can be read in parts."""
    if data.whole_files:
        yield data.read_rows(file, 0, None)
        return
    samples = data.count_file(file)
    first = data.read_rows(file, 0, 1)
    each = sum(np.asarray(array).nbytes for array in (*as_list(first[0]), *as_list(first[1])))
    step = max(1, SLICE_BYTES // max(1, each))
    for start in range(0, max(1, samples), step):
        yield data.read_rows(file, start, start + step)
