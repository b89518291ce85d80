"""Sets up the export of a job's model, and finds the steps around the model that an export cannot hold."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from torch import Tensor, nn

from nnlo.data.base import Data
from nnlo.data.h5 import H5Data
from nnlo.data.hdf5.files import open_file
from nnlo.data.hdf5.selection import FEATURES_FLAG, ArraySpec, select_arrays
from nnlo.data.loader import Batch
from nnlo.errors import DataError, OptionsError
from nnlo.logs import LOG
from nnlo.manager.order.generator_state import has_own_generator
from nnlo.model.builder import ModelPytorch
from nnlo.model.spec import ModelSpec
from nnlo.runtime.rng import RngState
from nnlo.storage.io.export import ModelExporter, export_inputs
from nnlo.training.plan.job_plan import JobPlan


def make_exporter(paths: Mapping[str, Path], job: JobPlan, module: nn.Module, batch: Batch) -> ModelExporter:
    """The exporter that traces `module` with `batch`. Warns of the steps that `--predict` runs besides the model.

    A step that changes values gets a warning. One that only selects or arranges them is a part of reading the files,
    so the line on the export's inputs names it. It also names a subclass's method, which may leave the features alone.

    Raises:
        OptionsError: If the batch does not hold positional arguments for the model.
    """
    source = job.builder.source if isinstance(job.builder, ModelPytorch) else None
    if source and (description := source.describe_output(module)):
        LOG.info("--export saves %s", description)
    if source and (own_inputs := _make_own_inputs(source, module)):
        # These inputs are not the data's, so the steps that read and change the data do not concern the export.
        return ModelExporter(paths, own_inputs, verbose=job.config.verbose)
    inputs = export_inputs(module, job.loss.step.name_inputs(batch.x), batch.y)
    # As in --predict, the validation's reader comes first, since the training's may augment the samples.
    reader, files = (job.val_data, job.val_files) if job.val_files else (job.data, job.train_files)
    left_out = []
    if isinstance(reader, H5Data):
        left_out = _list_preprocessing(reader, files, has_get_features=bool(source and source.get_features))
    elif source and _has_feature_function(source):  # --predict applies it, even after a training on other data
        left_out = ["the function in get_features()"]
    if source and source.predict_step and not source.export_inputs:  # which says what an export takes
        left_out.append("predict_step()")
    if left_out:
        LOG.warning(
            "--export saves only the model, without %s: do the same wherever you use the export, or move that work "
            "into the model",
            " and without ".join(left_out),
        )
    return ModelExporter(paths, inputs, _describe_reading(reader), job.config.verbose)


def _make_own_inputs(source: ModelSpec, module: nn.Module) -> list[Tensor]:
    """The inputs of get_model.export_inputs; empty if there are none. Raises OptionsError."""
    with RngState():  # noise that is drawn for an export must not change the training
        returned = source.call(source.export_inputs, module)
    if returned is None:
        return []
    inputs = list(returned) if isinstance(returned, tuple | list) else [returned]
    if not inputs or not all(isinstance(value, Tensor) and value.ndim and len(value) for value in inputs):
        raise OptionsError(
            f"{source.what}: get_model.export_inputs must return the arguments of forward() as tensors with a row "
            "for each sample, or None"
        )
    return inputs


def _has_feature_function(source: ModelSpec) -> bool:
    if source.get_features is None:
        return False
    with suppress(OptionsError):  # the job does not depend on get_features(), so a fault in it must not end the job
        return ArraySpec.of(source.features, FEATURES_FLAG).adaptor is not None
    return False


def _list_preprocessing(reader: H5Data, files: Sequence[str], has_get_features: bool) -> list[str]:
    """The steps by which a reader changes the stored features."""
    steps = []
    name = reader.features_name
    if reader.features_spec.adaptor:
        steps.append(f"the function for '{name}' in {'get_features()' if has_get_features else 'features_name'}")
    if files and not reader.whole_files and _is_packed(reader, files[0]):
        steps.append(f"the unpacking of '{name}' by its scale_factor, add_offset or _Unsigned")
    return steps


def _is_packed(reader: H5Data, file: str) -> bool:
    """Whether netCDF's attributes turn the stored features into other numbers."""
    # Rank 0 need not be able to read the workers' files.
    with suppress(DataError, OSError), open_file(file) as handle:
        [features] = select_arrays(file, handle, [reader.features_spec], reader.sample_axis == "last", None)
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
