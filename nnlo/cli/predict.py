"""`TrainingDriver --predict`: from its options to the files of predictions."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from nnlo.cli.command import Command
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.base import Data, count_at_once
from nnlo.data.h5 import H5Data
from nnlo.errors import DataError, OptionsError
from nnlo.logs import LOG
from nnlo.manager.checks import choose_masterless_world
from nnlo.manager.devices import take_devices
from nnlo.manager.provenance import describe_params
from nnlo.model import get_amp, load_model
from nnlo.model.spec import ModelSpec
from nnlo.options import build_options
from nnlo.prediction.predictor import Predictor, command_noise, prediction_paths
from nnlo.prediction.setup import open_inputs
from nnlo.resolve.defaults import resolve_layers
from nnlo.resolve.option_set import Values
from nnlo.resolve.overrides import log_overrides
from nnlo.resolve.readers import (
    PREDICT_STEP_FIX,
    configure_reader,
    find_prediction_reader,
    name_files,
    read_model_params,
    require_training_inputs,
)
from nnlo.resolve.stored_model import make_builder
from nnlo.resolve.training import ResolvedConfig, choose_dataset
from nnlo.storage.provenance import spell_params
from nnlo.training.config.core import DataArguments, ModelArguments, OutputArguments, TrainingArguments
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.config.weights import WeightsArguments
from nnlo.training.seeds import seed_construction

#: The options by which a prediction reads its files.
_READING_OPTIONS = (
    "batch",
    "features_name",
    "labels_name",
    "feature_columns",
    "label_columns",
    "sample_axis",
    "read_threads",
)


def write_predictions(command_line: Command, user_options: Values, comm: Any) -> list[Path] | None:
    """Write the predictions, and return their files on rank 0. All ranks of `comm` call this, and raise alike."""
    world = choose_masterless_world(comm)

    async def run(transport: Transport) -> list[Path]:
        source = await run_on_all(transport, lambda: load_model(build_options(ModelArguments, user_options).model))
        devices = await run_on_all(transport, partial(build_options, DeviceArguments, user_options))
        await take_devices(world, transport, devices, range(transport.size))  # get_model() may use the current GPU
        prepare = partial(_prepare, command_line, user_options, source, transport.rank)
        predictor, paths, attributes = await run_on_all(transport, prepare)
        names = await all_gather_object(transport, Path(attributes[0]["weights"]).name)
        if len(set(names)) > 1:  # a training may be writing them
            await raise_on_all(
                transport, DataError("--restore: ranks have found different checkpoints: name a single checkpoint")
            )
        overwrite = build_options(OutputArguments, user_options).overwrite
        async with command_noise(transport, user_options.get("seed")):
            await predictor.write(transport, paths, attributes, overwrite)
        return paths

    return world.run(run)


def _prepare(
    command_line: Command, user_options: Values, source: ModelSpec, rank: int
) -> tuple[Predictor, list[Path], list[dict[str, str]]]:
    weights = build_options(WeightsArguments, user_options)
    output = build_options(OutputArguments, user_options)
    layers = resolve_layers(command_line, source, {}, user_options)
    data = build_options(DataArguments, *layers)
    reading = build_options(DataLoadingArguments, user_options)
    own_reader = find_prediction_reader(source, weights.predict, build_options(TrainingArguments, *layers).seed)
    reader = _choose_reader(command_line, user_options, source, own_reader, layers, rank)
    inputs = open_inputs(name_files(reader, weights.predict), reader)
    paths = prediction_paths([file.file for file in inputs], output.output, output.overwrite)
    seed_construction(build_options(TrainingArguments, *layers).seed)
    name = f"{type(reader).__name__}.load_data()"
    found = {}
    if isinstance(reader, H5Data):
        name = reader.features_name
        found = read_model_params(source, [inputs[0].file], name, data.labels_name, reading)
    params = found | build_options(ModelArguments, *layers).model_params
    builder = make_builder(None, source, user_options, params)
    if builder.origin is None and source.weights_file is None:
        raise OptionsError(
            "--predict needs trained weights: give --weights FILE, or --restore FOLDER for a checkpoint; if "
            "get_model() loads trained weights itself, save the model's state_dict as that file"
        )
    provenance = builder.read_provenance() or {}
    if source.training_step and not (source.predict_step or provenance.get("passes_features")):
        raise OptionsError(
            f"--predict cannot tell what the training_step of {source.what} gives the model: {PREDICT_STEP_FIX}"
        )
    if own_reader is None:
        require_training_inputs(source, provenance)
    devices = build_options(DeviceArguments, user_options)
    model = builder.build_model()
    if (description := source.describe_output(model)) and rank == 0:
        LOG.info("--predict runs %s", description)
    micro_batch = build_options(RanksArguments, *layers).micro_batch
    batch = count_at_once(reader.requested_batch, micro_batch)
    amp = get_amp(build_options(TrainingArguments, *layers).amp)
    predictor = Predictor(
        model, inputs, batch, devices, verbose=True, step=source.predict_step, micro_batch=micro_batch, amp=amp
    )
    chosen_outputs = {key: value for key, value in params.items() if key in source.output_params}
    used = describe_params(builder) | spell_params({}, chosen_outputs)
    about = {
        "model": builder.name,
        "model_params": ",".join(f"{name}={text}" for name, text in used.items()),
        "weights": _spell_path(builder.origin) if builder.origin else "",
        "features": name,
    }
    return predictor, paths, [{**about, "input": _spell_path(file.file)} for file in inputs]


def _choose_reader(
    command_line: Command,
    user_options: Values,
    source: ModelSpec,
    reader: Data | None,
    layers: Sequence[Values],
    rank: int,
) -> Data:
    """The model file's `reader` with the options of the prediction; without one, a reader of HDF5 files."""
    files = build_options(WeightsArguments, user_options).predict
    options = {name: user_options[name] for name in _READING_OPTIONS if name in user_options}
    reading_layers = resolve_layers(command_line, source, {}, options)
    log_overrides(command_line, ResolvedConfig(source, files, None, {}, reading_layers, train_set=reader))
    if reader is not None:
        if rank == 0:
            LOG.info("--predict reads with the %s of get_datasets()", type(reader).__name__)
        return configure_reader(reader, options, rank == 0)
    data = build_options(DataArguments, *layers)
    reading = build_options(DataLoadingArguments, options)
    features = choose_dataset("features", data.features_name, source.call(source.get_features), options)
    return H5Data(
        data.batch,
        features,
        feature_columns=reading.feature_columns,
        sample_axis=reading.sample_axis,
        read_threads=reading.read_threads,
    )


def _spell_path(path: str | Path) -> str:
    """The absolute path as text that HDF5 can store, which is valid UTF-8."""
    return os.path.abspath(path).encode(errors="replace").decode()
