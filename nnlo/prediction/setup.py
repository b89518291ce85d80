"""Opens the inputs of a prediction."""

from __future__ import annotations

import copy
from numbers import Number
from typing import Any

import numpy as np
from torch import nn

from nnlo.adapter import is_keras
from nnlo.comm.agreement import run_on_all
from nnlo.comm.base import Transport
from nnlo.data.arrays.dataset import holds_arrays
from nnlo.data.arrays.rows import count_array_rows, is_array_like
from nnlo.data.base import Data
from nnlo.data.datasets.batches import PyDatasetData
from nnlo.data.h5 import H5Data
from nnlo.data.lists import FileList, resolve_files
from nnlo.errors import DataError
from nnlo.logs import LOG
from nnlo.manager.data_probe import compare_samples
from nnlo.model import user_code
from nnlo.model.inputs import count_required_inputs
from nnlo.prediction.inputs import FileInputs, LoadedInputs
from nnlo.prediction.predictor import drop_predictions


def open_inputs(files: FileList, reader: Data) -> list[FileInputs]:
    """The inputs that a `Data` reads from each file. Raises DataError."""
    features = reader.features_name if isinstance(reader, H5Data) else ""
    names = drop_predictions(resolve_files(files, "--predict"), features)
    if not names:
        raise DataError("--predict: there is no file to predict for: name some")
    if isinstance(reader, H5Data):
        if not reader.whole_files:
            return [FileInputs(name, reader.features_spec, reader.sample_axis == "last") for name in names]
        reader = copy.copy(reader)
        reader.needs_labels = False
    return [LoadedInputs(name, reader) for name in names]


async def align_batches(transport: Transport, data: Any) -> Any:
    """A `PyDataset` that differs between the ranks as a stream, which rank 0 reads alone; other data unchanged."""
    if transport.is_one_process or not is_keras(data, "PyDataset") or not data.num_batches:
        return data
    name = type(data).__name__

    def open_batches() -> PyDatasetData:
        with user_code(f"reading a batch of {name}"):
            return PyDatasetData(data, "data")

    batches = await run_on_all(transport, open_batches)
    if not await compare_samples(transport, batches, name):
        return data
    if transport.rank == 0:
        LOG.warning(
            "%s has other batches on each rank, so rank 0 predicts alone, and all ranks get the rows in its order: "
            "turn the shuffle off, or seed it",
            name,
        )
    return batches


def resolve_list(model: nn.Module, data: Any) -> Any:
    """A list that cannot be one of samples for this model, as the inputs or the matrix that it is; else `data`."""
    if type(data) is not list or not data:
        return data
    takes_several = count_required_inputs(model) > 1
    if all(map(is_array_like, data)) and len(set(map(count_array_rows, data))) == 1:
        if takes_several or len({np.shape(array) for array in data}) > 1:
            return tuple(data)
    elif len(data) == 2 and type(data[0]) is not type(data[1]) and holds_arrays(data):
        return tuple(data)
    first = data[0]
    is_row = type(first) is list and all(isinstance(item, Number) for item in first)
    if is_row and not takes_several and (len(first) > 2 or any(isinstance(item, float) for item in first)):
        return (data,)
    return data
