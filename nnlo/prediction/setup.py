"""Opens the inputs of a prediction."""

from __future__ import annotations

from numbers import Number
from typing import Any

import numpy as np
from torch import nn

from nnlo.data.arrays.dataset import holds_arrays
from nnlo.data.arrays.rows import count_array_rows, is_array_like
from nnlo.data.hdf5.selection import FEATURES_FLAG, ArraySpec
from nnlo.data.lists import FileList, resolve_files
from nnlo.errors import DataError
from nnlo.model.inputs import count_required_inputs
from nnlo.prediction.inputs import FileInputs
from nnlo.prediction.predictor import drop_predictions
from nnlo.training.config.reading import DataLoadingArguments


def open_inputs(files: FileList, features: Any, reading: DataLoadingArguments) -> list[FileInputs]:
    """The inputs in the dataset `features` of each file. Raises DataError."""
    spec = ArraySpec.of(features, FEATURES_FLAG, reading.feature_columns)
    names = drop_predictions(resolve_files(files, "--predict"), spec.name)
    if not names:
        raise DataError("--predict: there is no file to predict for: name some")
    return [FileInputs(name, spec, reading.sample_axis == "last") for name in names]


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
