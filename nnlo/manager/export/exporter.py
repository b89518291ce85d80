"""Sets up the export of a job's model, and finds the steps around the model that an export cannot hold."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import torch
from torch import nn

from nnlo.data.base import Data
from nnlo.data.h5 import H5Data
from nnlo.data.hdf5.files import open_file
from nnlo.data.hdf5.selection import FEATURES_FLAG, ArrayFinder, ArraySpec
from nnlo.data.loader import Batch
from nnlo.errors import DataError, OptionsError
from nnlo.logs import LOG
from nnlo.manager.export.call import observe_call, read_export_inputs
from nnlo.manager.order.generator_state import has_own_generator
from nnlo.model.builder import ModelPytorch
from nnlo.model.spec import ModelSpec
from nnlo.storage.io.example_call import ExampleCall
from nnlo.storage.io.export import ModelExporter
from nnlo.tensors.structure import list_held_tensors
from nnlo.training.plan.job_plan import JobPlan


def make_exporter(
    paths: Mapping[str, Path], job: JobPlan, module: nn.Module, batch: Batch, validates: bool = False
) -> ModelExporter:
    """The exporter that traces `module` as the job's step calls it for `batch`, which is of validation if `validates`.

    What `--predict` runs besides the model gets a warning if it changes values. What only selects or arranges them is a
    part of reading the files, so the line on the export's inputs names it. That line also names a subclass's method,
    which may leave the features alone, and says if the job's step changes the inputs.

    Raises:
        OptionsError: If the arguments of the model are not known.
    """
    source = job.builder.source if isinstance(job.builder, ModelPytorch) else None
    if source and (description := source.describe_output(module)):
        LOG.info("--export saves %s", description)
    if call := read_export_inputs(job, module):
        # These inputs are not the data's, so the steps that read and change the data do not concern the export.
        return ModelExporter(paths, call, _describe_constants(call, module), job.config.verbose)
    call = observe_call(job, module, batch, validates)
    # As in --predict, the validation's reader comes first, since the training's may augment the samples.
    reader, files = (job.val_data, job.val_files) if job.val_files else (job.data, job.train_files)
    left_out = []
    if isinstance(reader, H5Data):
        name = reader.features_name
        if reader.features_spec.adaptor:
            origin = "get_features()" if source and source.get_features else "features_name"
            left_out.append(f"the function for '{name}' in {origin}")
        if files and not reader.whole_files and _is_packed(reader, files[0]):
            left_out.append(f"the unpacking of '{name}' by its scale_factor, add_offset or _Unsigned")
    elif source and _has_feature_function(source):  # --predict applies it, even after a training on other data
        left_out = ["the function in get_features()"]
    if source and source.predict_step and job.builder.export_inputs is None:  # which says what an export takes
        left_out.append("predict_step()")
    if left_out:
        LOG.warning(
            "--export saves only the model, without %s: do the same wherever you use the export, or move that work "
            "into the model",
            " and without ".join(left_out),
        )
    remarks = [_describe_reading(reader), _describe_changes(call, batch), _describe_constants(call, module)]
    return ModelExporter(paths, call, ", ".join(filter(None, remarks)), job.config.verbose)


def _describe_changes(call: ExampleCall, batch: Batch) -> str:
    """A remark if an input is not the first samples of one of the batch's arrays; else empty."""
    arrays = [array[:2].cpu() for array in list_held_tensors((batch.x, batch.y)) if array.ndim]
    for tensor in call.batch_axes:
        rows = tensor[: batch.samples][:2] if tensor.ndim else tensor
        alike = (array for array in arrays if (array.shape, array.dtype) == (rows.shape, rows.dtype))
        if not any(torch.equal(array.nan_to_num(), rows.nan_to_num()) for array in alike):
            return "after the step's changes to them"
    return ""


def _describe_constants(call: ExampleCall, module: nn.Module) -> str:
    """The arguments that the export has fixed, with the values of numbers; empty if there are none."""
    constants = [
        f"{name}={value}" if isinstance(value, int | float) else name
        for name, value in call.list_constants(module).items()
        if value is not None
    ]
    return f"and has fixed {', '.join(constants)}" if constants else ""


def _has_feature_function(source: ModelSpec) -> bool:
    if source.get_features is None:
        return False
    with suppress(OptionsError):  # the job does not depend on get_features(), so a fault in it must not end the job
        return ArraySpec.of(source.call(source.get_features), FEATURES_FLAG).adaptor is not None
    return False


def _is_packed(reader: H5Data, file: str) -> bool:
    """Whether netCDF's attributes turn the stored features into other numbers."""
    # Rank 0 need not be able to read the workers' files.
    with suppress(DataError, OSError), open_file(file) as handle:
        [features] = ArrayFinder(file, handle, reader.sample_axis == "last").select_arrays([reader.features_spec])
        packings = [array.packing for array in features.arrays if array.packing]
        return any(packing.scale not in (None, 1) or packing.offset or packing.unsigned for packing in packings)
    return False


def _describe_reading(reader: Data) -> str:
    """How a reader makes the model's inputs of what a file holds; empty if it takes the arrays as they are."""
    if has_own_generator(reader):
        return f"as {type(reader).__name__}.generate_data() yields them"
    if not isinstance(reader, H5Data) or reader.whole_files:
        loads_files = type(reader).load_data is not Data.load_data
        return f"as {type(reader).__name__}.load_data() returns them" if loads_files else ""
    parts = []
    if columns := reader.features_spec.columns:
        parts.append(f"with the columns {', '.join(columns)}")
    if reader.sample_axis == "last":
        parts.append("transposed as by --sample-axis last")
    return ", ".join(parts)
