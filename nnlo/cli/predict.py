"""`TrainingDriver --predict`: from its options to the files of predictions."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

from nnlo.cli.command import Command
from nnlo.cli.model_params import read_model_params
from nnlo.cli.resolve import Values, choose_dataset, resolve_layers
from nnlo.comm.agreement import run_on_all
from nnlo.comm.base import Transport, World
from nnlo.comm.virtual.local import LocalWorld
from nnlo.data.base import piece_size
from nnlo.data.hdf5.selection import FEATURES_FLAG, ArraySpec
from nnlo.data.lists import FileList, resolve_files
from nnlo.errors import DataError
from nnlo.logs import LOG
from nnlo.manager.checks import choose_world
from nnlo.model import ModelPytorch, load_model
from nnlo.options import build_options
from nnlo.prediction.inputs import FileInputs
from nnlo.prediction.predictor import Predictor, prediction_paths
from nnlo.training.config.core import DataArguments, ModelArguments, OutputArguments, TrainingArguments
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.config.weights import WeightsArguments
from nnlo.training.seeds import SeedPurpose, derive_seed, seed_everything


def prediction_world(comm: Any) -> World:
    """The world of a prediction, in which no rank is a master."""
    world = choose_world(comm, TrainingArguments.wait, "mpi")
    return LocalWorld(1) if isinstance(world, LocalWorld) else world


def open_inputs(files: FileList, features: Any, reading: DataLoadingArguments) -> list[FileInputs]:
    """The inputs in the dataset `features` of each file. Raises DataError."""
    spec = ArraySpec.of(features, FEATURES_FLAG, reading.feature_columns)
    names = resolve_files(files, "--predict")
    if not names:
        raise DataError("--predict: there is no file to predict for: name some")
    return [FileInputs(name, spec, reading.sample_axis == "last") for name in names]


def write_predictions(command_line: Command, user_options: Values, comm: Any) -> list[Path] | None:
    """Write the predictions that the options ask for; all ranks of `comm` call this.

    Returns:
        The files that were written on rank 0, None elsewhere.

    Raises:
        OptionsError, DataError: On every rank.
    """

    async def run(transport: Transport) -> list[Path]:
        predictor, paths = await run_on_all(transport, partial(_prepare, command_line, user_options, transport.rank))
        await predictor.write(transport, paths)
        return paths

    return prediction_world(comm).run(run)


def _prepare(command_line: Command, user_options: Values, rank: int) -> tuple[Predictor, list[Path]]:
    weights = build_options(WeightsArguments, user_options)
    output = build_options(OutputArguments, user_options)
    source = load_model(build_options(ModelArguments, user_options).model)
    layers = resolve_layers(command_line, source, {}, user_options)
    data = build_options(DataArguments, *layers)
    features = choose_dataset("features", data.features_name, source.features, user_options, rank == 0)
    reading = build_options(DataLoadingArguments, user_options)
    inputs = open_inputs(weights.predict, features, reading)
    paths = prediction_paths([file.file for file in inputs], output.output, output.overwrite)
    if weights.weights is None and rank == 0:
        LOG.warning("--predict without --weights: the model has the weights that get_model() gives it")
    seed_everything(derive_seed(build_options(TrainingArguments, *layers).seed, SeedPurpose.MODEL))
    name = ArraySpec.of(features, FEATURES_FLAG, ()).name
    found = read_model_params(source, [inputs[0].file], name, data.labels_name, reading)
    params = found | build_options(ModelArguments, *layers).model_params
    model = ModelPytorch(None, source, weights.weights, **params).build_model()
    return Predictor(
        model, inputs, piece_size(data.batch), build_options(DeviceArguments, user_options), verbose=True
    ), paths
