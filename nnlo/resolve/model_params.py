"""The parameters that a model takes from its data, such as the size of the images."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from nnlo.data.hdf5.files import find_member, open_file
from nnlo.data.lists import find_first_file
from nnlo.io_errors import retry_io, suppress_bad_file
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
    get_params = source.get_params
    if get_params is None or reading.sample_axis == "last" or reading.feature_columns:
        return {}
    is_path = isinstance(files, (str, Path)) and not Path(files).is_fifo()
    if not (is_path or isinstance(files, (list, tuple))):
        return {}

    def read(name: str) -> dict[str, Any]:
        with open_file(name) as file:
            labels = None if reading.label_columns else find_member(file, labels_name)
            features = find_member(file, features_name)
            if features is None:
                return {}
            with user_code(source.what, source.file):
                return dict(get_params(features, labels))

    with suppress_bad_file("--train-data"), suppress(IndexError):
        first = find_first_file(files, "--train-data")
        return retry_io(first, lambda: read(first))
    return {}
