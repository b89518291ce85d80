"""What a journal stores of a search's options, model and data, so that a resumed search notices changes."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

from nnlo.data.datasets.lengths import find_length
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.lists import resolve_files, summarize_files
from nnlo.data.sources import open_data
from nnlo.errors import OptionsError
from nnlo.manager.provenance import fingerprint_data
from nnlo.optimize.arguments import ExampleArguments, SearchArguments
from nnlo.optimize.space import Space
from nnlo.resolve.training import ResolvedConfig
from nnlo.storage.provenance import spell_params
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import OutputArguments, option_names
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.faults import FaultToleranceArguments
from nnlo.training.config.weights import ScoreArguments

#: Settings that a journal has only where they apply, and that a resumed search takes from there.
SEED_OF_BUILD = "seed_of_build"
PRUNER_EPOCHS = "pruner_epochs"
SHARES_BATCHES = "shares_batches"  # without it, trials that have no mode train with Downpour
VALIDATES_ALIKE = "validates_alike"  # without it, trials validate at their own `batch`, and weight sums like means
#: Options that no trial's result depends on. They are not stored, and may differ when a search is resumed.
JOB_OPTIONS = {
    name
    for section in (
        SearchArguments,
        ExampleArguments,
        ScoreArguments,
        CheckpointArguments,
        OutputArguments,
        FaultToleranceArguments,
        DeviceArguments,
    )
    for name in option_names(section)
} - {"on_bad_file"} | {"track", "log_every", "share_validation"}


def summarize_data_files(resolved: ResolvedConfig) -> dict[str, str]:
    """Summaries of the data files, to notice changes on resuming."""
    lists = {"--train-data": resolved.list_training_files(), "--val-data": resolved.val_list}
    return {flag: summarize_files(files, flag) for flag, files in lists.items()}


def check_stored_files(resolved: ResolvedConfig, settings: Mapping[str, Any]) -> None:
    """Raises OptionsError if a journal's `settings` show that its trials have trained on files that are left out."""
    lists = resolved.train_list, resolved.list_training_files()
    whole, kept = (summarize_files(files, "--train-data") for files in lists)
    if settings.get("--train-data") == whole and kept != whole:
        raise OptionsError(
            "--opt-restore: the stored trials have trained on files that --train-data leaves out, since they are "
            "validated, tested or read by way of another file: begin a new search in another folder"
        )


def describe_provenance(resolved: ResolvedConfig, space: Space, options: Mapping[str, Any]) -> dict[str, Any]:
    """What trials take from the model file: defaults, and the data of get_datasets()."""
    chosen = {*space.names, *options.get("model_params", {})}
    params = spell_params(
        {name: value for name, value in resolved.source.default_params.items() if name not in chosen}, {}
    )
    fingerprints = {}
    for name, dataset, files, names in (
        ("training", resolved.train_set, resolved.train_list, None),
        ("validation", resolved.val_set, resolved.val_list, resolved.val_names),
    ):
        if dataset is not None:
            data = open_data(dataset, resolved.sample_keys(warns=False, names=names))
            if files is not None:
                data = copy.copy(data)
                data.file_names = resolve_files(files, f"the {name} data")
            samples = None
            if isinstance(data, DatasetData) and data.sampler:  # whose batches depend on the trial
                data = DatasetData(data.dataset, 1)
            if isinstance(data, DatasetData):
                samples = find_length(data.dataset)
            fingerprints[name] = [samples, fingerprint_data(data)]
            data.close_files()
    return {"model_params": params, "data": fingerprints}
