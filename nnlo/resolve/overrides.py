"""Says which flags replace something that a model file provides."""

from __future__ import annotations

from collections.abc import Iterator

from nnlo.data import Data, H5Data, names_files
from nnlo.data.sources import list_own_files
from nnlo.logs import LOG
from nnlo.optim.spec import MODEL_OPTIMIZER
from nnlo.options import flag_of
from nnlo.resolve.option_set import OptionSet, Values
from nnlo.resolve.training import ResolvedConfig
from nnlo.runtime.launcher import launched_rank
from nnlo.storage.provenance import spell_value
from nnlo.text.redaction import mask

#: The name of an option, and what it replaces.
Override = tuple[str, str]


def log_overrides(option_set: OptionSet, resolved: ResolvedConfig) -> None:
    """On rank 0, log a line for each thing of a model file that a flag, or the file's own `Data`, replaces."""
    if launched_rank() != 0:
        return
    if not resolved.source.is_ready_made:  # those are meant to be used with flags
        overrides = [
            *_find_training_data(resolved),
            *_find_validation_data(resolved),
            *_find_reader_settings(resolved),
            *_find_functions(resolved),
            *_find_defaults(option_set, resolved),
        ]
        for name, what in overrides:
            LOG.info("%s", f"{flag_of(name)} replaces {what} of {resolved.source.what}")
    if isinstance(resolved.train_set, Data) and resolved.train_list is not None:
        for name in ("get_features", "get_labels"):
            if getattr(resolved.source, name):
                LOG.warning(
                    "%s() has no effect, since the %s of get_datasets() reads the files: drop one of the two functions",
                    name,
                    type(resolved.train_set).__name__,
                )


def _first_given(options: Values, *names: str) -> str | None:
    return next((name for name in names if options.get(name) is not None), None)


def _find_training_data(resolved: ResolvedConfig) -> Iterator[Override]:
    source = resolved.source
    name = _first_given(resolved.layers[0], "data", "train_data")
    if name is None:
        return
    if source.get_datasets and resolved.train_set is None:
        yield name, "get_datasets()"
    elif list_own_files(resolved.train_set):
        yield name, f"the files of the {type(resolved.train_set).__name__}"
    elif source.get_train:
        yield name, "get_train()"
    elif source.data_sets and resolved.layers[0].get("data") not in source.data_sets:
        yield name, "get_model.data_sets"


def _find_validation_data(resolved: ResolvedConfig) -> Iterator[Override]:
    source = resolved.source
    options = resolved.layers[0]
    name = _first_given(options, "data", "val_data", "train_split")
    if name is None:
        return
    has_training_flag = _first_given(options, "data", "train_data") is not None
    uses_datasets = source.get_datasets and (resolved.train_set is not None or not has_training_flag)
    val = source.datasets[1] if uses_datasets else None
    if val is not None and (val is not resolved.val_set or list_own_files(val)):
        if not (names_files(val) and val is resolved.val_list):
            yield name, "the validation data in get_datasets()"
    elif source.get_val:
        yield name, "get_val()"


def _find_reader_settings(resolved: ResolvedConfig) -> Iterator[Override]:
    """The settings of a `Data` that reads the training files."""
    reader = resolved.train_set
    options = resolved.layers[0]
    if not isinstance(reader, Data) or resolved.train_list is None:
        return
    own: dict[str, object] = {"batch": reader.requested_batch, "preload_data": reader.preloading}
    own["cache_data"] = reader.cached and reader.cached.folder
    own["copy_command"] = reader.cached and reader.cached.command and reader.cached.command.template
    if isinstance(reader, H5Data):
        own |= reader.list_hdf5_options()
        own["read_threads"] = reader.get_decoding_threads()
    for name, value in own.items():
        if value and name in options and str(options[name]) != str(value):
            setting = f"the batch_size {value}" if name == "batch" else "that setting"
            yield name, f"{setting} of the {type(reader).__name__}"


def _find_functions(resolved: ResolvedConfig) -> Iterator[Override]:
    source = resolved.source
    options = resolved.layers[0]
    for kind, function in (("features", source.get_features), ("labels", source.get_labels)):
        name = f"{kind}_name"
        own = source.call(function) if name in options else None
        if isinstance(own, str) and own != options[name]:  # a function applies under any name
            yield name, f"get_{kind}()"
    for name in ("optimizer", "worker_optimizer"):
        if source.get_optimizer and options.get(name, MODEL_OPTIMIZER) != MODEL_OPTIMIZER:
            yield name, "get_optimizer()"
    if source.get_scheduler and options.get("schedule") == "plateau":
        yield "schedule", "get_scheduler()"


def _find_defaults(option_set: OptionSet, resolved: ResolvedConfig) -> Iterator[Override]:
    """The model's defaults that a flag replaces: by its own value, or by the defaults of a mode or a data set."""
    options, of_mode, of_data_set, _ = resolved.layers
    for name, value in option_set.checked(resolved.source.defaults).items():
        for flag, layer in ((name, options), ("mode", of_mode), ("data", of_data_set)):
            if name in layer:
                if flag in options and layer[name] != value:
                    yield flag, f"the default {name}={spell_value(mask(value, name))}"
                break
