"""The parameters that a model takes from its data, such as the size of the images."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from nnlo.data.hdf5.files import open_file
from nnlo.data.lists import resolve_files
from nnlo.errors import DataError
from nnlo.model import user_code
from nnlo.model.spec import ModelSpec
from nnlo.training.config.reading import DataLoadingArguments


def read_model_params(
    source: ModelSpec, files: Any, features_name: str, labels_name: str, reading: DataLoadingArguments
) -> dict[str, Any]:
    """What the model's `params_from_data` makes of the first of `files`.

    It is not asked if the stored shapes are not those of the samples, if the list can be read only once, or if the
    file cannot be read, which the checks before training report.
    """
    if source.get_params is None or reading.sample_axis == "last" or reading.feature_columns:
        return {}
    is_path = isinstance(files, (str, Path)) and not Path(files).is_fifo()
    if not (is_path or isinstance(files, (list, tuple))):
        return {}
    try:
        with open_file(resolve_files(files, "--train-data")[0]) as file:
            labels = None if reading.label_columns else file.get(labels_name)
            if features_name not in file:
                return {}
            features = file[features_name]
            with user_code(source.what, source.file):
                return dict(source.get_params(features, labels))
    except (DataError, OSError, IndexError):
        return {}
