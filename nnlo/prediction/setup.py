"""Opens the inputs of a prediction."""

from __future__ import annotations

import copy
from numbers import Number
from typing import Any

import numpy as np
from torch import nn

from nnlo.adapter import is_keras
from nnlo.comm.agreement import all_gather_object, run_on_all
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
    """Return the inputs of each file, as `reader` reads them. Files of earlier predictions are left out.

    Raises:
        DataError: If there is no file to predict for.
    """
    features = reader.features_name if isinstance(reader, H5Data) else ""
    # A folder or a glob may also match the results of an earlier run of the same command.
    names = drop_predictions(resolve_files(files, "--predict"), features)
    if not names:
        raise DataError("--predict: there is no file to predict for: name some")
    if isinstance(reader, H5Data):
        if not reader.whole_files:  # no `load_data` of the user's has to run, so a file need not fit into memory
            samples_last = reader.sample_axis == "last"
            return [
                FileInputs(name, reader.features_spec, samples_last, reader.get_decoding_threads()) for name in names
            ]
        reader = copy.copy(reader)  # the user's object may still be used for training, which needs the labels
        reader.needs_labels = False
    return [LoadedInputs(name, reader) for name in names]


async def align_batches(transport: Transport, data: Any) -> Any:
    """Return the data to predict for, such that the ranks agree on the order of the rows. Every rank must call this.

    The ranks divide the batches of a Keras `PyDataset` by their numbers. If it has shuffled itself differently on each
    rank, that would repeat some samples and miss others. Such a dataset is returned as a stream, which each rank
    reads whole. Any other data are returned unchanged.
    """
    if transport.is_one_process or not is_keras(data, "PyDataset") or not data.num_batches:
        return data
    name = type(data).__name__

    def open_batches() -> PyDatasetData:
        with user_code(f"reading a batch of {name}"):
            return PyDatasetData(data, "data")

    batches = await run_on_all(transport, open_batches)  # an error on one rank must not leave the others waiting
    have_one_length = len(set(await all_gather_object(transport, data.num_batches))) == 1
    if have_one_length and not await compare_samples(transport, batches, name):  # no rank differs from rank 0
        return data
    if transport.rank == 0:
        LOG.warning(
            "%s has other batches on each rank, so each rank predicts all of its own: to share the work, turn the "
            "shuffle off, or seed it",
            name,
        )
    return batches


def resolve_list(model: nn.Module, data: Any) -> Any:
    """Return `data`, with a list turned into a tuple of arrays if its items cannot be samples for `model`.

    nnlo reads a list as samples, and a tuple as arrays with a row for each sample. But scripts also write `[x1, x2]`
    for two inputs, as in Keras, and a list of lists for a matrix. A list that may hold samples stays a list.
    """
    if type(data) is not list or not data:
        return data
    takes_several = count_required_inputs(model) > 1
    if all(map(is_array_like, data)) and len(set(map(count_array_rows, data))) == 1:
        # Samples would have one shape, and each would be a single input.
        if takes_several or len({np.shape(array) for array in data}) > 1:
            return tuple(data)
    elif len(data) == 2 and type(data[0]) is not type(data[1]) and holds_arrays(data):
        return tuple(data)  # two samples would be of one type, so these are inputs and labels, as in [{...}, y]
    first = data[0]
    is_row = type(first) is list and all(isinstance(item, Number) for item in first)
    # One or two whole numbers may be a sample, such as an id and its label. Other rows of numbers are a matrix's.
    if is_row and not takes_several and (len(first) > 2 or any(isinstance(item, float) for item in first)):
        return (data,)
    return data
