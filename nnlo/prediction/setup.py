"""Chooses the ranks of a prediction and opens its input files."""

from __future__ import annotations

from typing import Any

from nnlo.data.hdf5.selection import FEATURES_FLAG, ArraySpec
from nnlo.data.lists import FileList, resolve_files
from nnlo.errors import DataError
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
