"""`TrainingDriver --evaluate`: from its options to the printed metrics, their JSON file and the exported model."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from torch.utils.data import DataLoader

from nnlo.checkpoint.take_over import earlier_fingerprint
from nnlo.comm import world_comm
from nnlo.comm.agreement import broadcast_result
from nnlo.data.arrays.dataset import holds_arrays
from nnlo.data.datasets.keys import SampleKeys
from nnlo.data.datasets.order_digest import fingerprint
from nnlo.data.sources import list_own_files, names_files, open_data
from nnlo.errors import OptionsError
from nnlo.logs import LOG, announce
from nnlo.manager import MPIManager
from nnlo.manager.provenance import fingerprint_data
from nnlo.model.scores.trained_loss import LossKind, TrainedLoss
from nnlo.model.spec import ModelSpec
from nnlo.model.weight_files import read_provenance
from nnlo.options import build_options
from nnlo.resolve.data_lists import scores_only_test_data
from nnlo.resolve.evaluation import require_class_labels
from nnlo.resolve.held_out import HeldOutFiles
from nnlo.resolve.option_set import Values
from nnlo.resolve.stored_model import StoredModel
from nnlo.runtime.rng import RngState
from nnlo.storage.io.export import list_export_files
from nnlo.storage.io.files import check_writable, write_history
from nnlo.text.formatting import format_metric_short
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.weights import FROM_CHECKPOINT, WeightsArguments
from nnlo.training.seeds import SeedPurpose, seed_construction
from nnlo.validation.data import read_stored_provenance


def format_metrics(metrics: Mapping[str, float], prefix: str = "") -> str:
    return ", ".join(f"{prefix}{name} {format_metric_short(value)}" for name, value in metrics.items())


def complete_options(user_options: Values) -> dict[str, Any]:
    """The options, with the seed and the loss of the weights' training as defaults. All ranks call this."""
    stored = broadcast_result(lambda: _read_stored_options(user_options))
    return stored | dict(user_options)


def _take_trained_loss(manager: MPIManager, user_options: Values) -> None:
    """Raises OptionsError on all ranks if the weights need a loss or a step that the model file does not bring."""
    stored = broadcast_result(lambda: asdict(TrainedLoss.read(_read_stored(user_options)[1])))
    trained = TrainedLoss(LossKind(stored["kind"]), stored["name"])
    loss = manager.job.loss
    if trained.is_users and not (loss.step.function(validates=True) or loss.name == trained.name):
        manager.close()  # so that the error ends all ranks alike
        raise trained.make_error("give --loss, by a name or as file.py:function, or a model file with the step")
    if trained.kind is LossKind.UNKNOWN:
        manager.job = require_class_labels(manager.job)


def _read_stored(user_options: Values) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """The fingerprint of the checkpoint, if the weights are from one, and their provenance."""
    weights = build_options(WeightsArguments, user_options)
    earlier: Mapping[str, Any] = {}
    if weights.evaluate == FROM_CHECKPOINT:
        earlier = earlier_fingerprint(build_options(CheckpointArguments, user_options).source, None) or {}
    return earlier, earlier.get("provenance") or (read_provenance(weights.initial) if weights.initial else {})


def _read_stored_options(user_options: Values) -> dict[str, Any]:
    earlier, provenance = _read_stored(user_options)
    seed = provenance.get("split", {}).get("seed", earlier.get("split_seed", earlier.get("seed")))
    options = {} if seed is None else {"seed": seed}
    if (trained := TrainedLoss.read(provenance)).kind is LossKind.NAMED:
        options["loss"] = trained.name
    return options


def _require_known_split(manager: MPIManager, builder: StoredModel, user_options: Values) -> None:
    """Raises OptionsError on all ranks if the scored samples depend on a seed that is neither stored nor given."""
    if "seed" in user_options or broadcast_result(lambda: "seed" in _read_stored_options(user_options)):
        return
    if manager.job.config.train_split is not None:
        splitter = "--train-split"
        is_random = broadcast_result(lambda: "split" not in (read_stored_provenance(builder) or {}))
    else:
        splitter = "get_datasets()"
        names_data = user_options.keys() & {"val_data", "data"} or scores_only_test_data(user_options)
        own = not names_data and _depends_on_seed(builder.source, manager.job.seed)  # whose code may need all ranks
        is_random = broadcast_result(lambda: own)
    if is_random:
        manager.close()  # so that the error ends all ranks alike
        raise OptionsError(
            f"--evaluate: {splitter} gives other validation samples with another seed, and the weights store none, so "
            "samples that were trained on may be scored: give the --seed of their training, or name --val-data"
        )


def _depends_on_seed(source: ModelSpec, seed: int) -> bool:
    """Whether get_datasets() has been called, and gives other validation data with another seed."""
    again = copy.copy(source)
    if not vars(again).pop("datasets", None):
        return False
    with RngState():
        seed_construction(seed + 1, SeedPurpose.SPLIT)
        return _describe_samples(again.datasets[1]) != _describe_samples(source.datasets[1])


def _describe_samples(given: Any) -> object:
    """What tells a set of validation data from other samples of the same source."""
    if given is None or names_files(given) or list_own_files(given):
        return list_own_files(given) or given
    if holds_arrays(given):
        return fingerprint(given)
    if isinstance(given, DataLoader):
        return sorted(map(int, getattr(given.sampler, "indices", ()))), _describe_samples(given.dataset)
    data = open_data(given, SampleKeys())
    try:
        return fingerprint_data(data)
    finally:
        data.close_files()


def evaluate(manager: MPIManager, user_options: Values, test_files: HeldOutFiles | None) -> None:
    """Print the loss and the metrics of saved weights, and write the files that the user has asked for."""
    files = manager.files
    builder = manager.job.builder
    assert files is not None
    assert isinstance(builder, StoredModel)
    paths = list(files.exports.values())
    if paths:
        manager.close()  # so that an error ends all ranks alike
        subject = f"--output {files.folder}"
        advice = "give another --trial-name"
        broadcast_result(lambda: check_writable(files.folder, paths, files.overwrite, subject, advice))
    _require_known_split(manager, builder, user_options)
    if "loss" not in user_options:
        _take_trained_loss(manager, user_options)
    metrics = manager.evaluate_and_export()
    tests_only = scores_only_test_data(user_options)
    tested = test_files.score(world_comm()) if test_files and not tests_only else None
    if metrics is None:
        return
    if not manager.val_list and manager.job.config.train_split is None:
        stored = _read_stored_options(user_options).get("seed")
        if stored is not None and stored != user_options.get("seed", stored):
            danger = "if get_datasets() splits at random, samples that were trained on may be scored"
            LOG.warning("the weights were trained with --seed %d: %s: drop --seed", stored, danger)
    if tests_only:
        tested = {name.removeprefix("val_"): value for name, value in metrics.items()}
        metrics = {}
    metrics |= {f"test_{name}": value for name, value in (tested or {}).items()}
    print(f"{builder.name}: {format_metrics(metrics)} ({builder.origin})", flush=True)
    for path in list_export_files(paths):
        announce(f"wrote {path}", verbose=True)
    if "output" in user_options:  # beside the files of earlier evaluations, unless they may be overwritten
        endings = itertools.chain(["evaluation.json"], (f"evaluation-{number}.json" for number in itertools.count(2)))
        path = next(path for path in map(files.path_for, endings) if files.overwrite or not path.exists())
        write_history(path, {"model": builder.name, "weights": str(builder.origin), **metrics})
        announce(f"wrote {path}", verbose=True)
