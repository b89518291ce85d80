"""`TrainingDriver --evaluate`: from its options to the printed metrics, their JSON file and the exported model."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from nnlo.comm import world_comm
from nnlo.comm.agreement import broadcast_result
from nnlo.logs import LOG, announce
from nnlo.manager import MPIManager
from nnlo.manager.resume.take_over import earlier_fingerprint
from nnlo.model.losses import Loss
from nnlo.model.weight_files import read_provenance
from nnlo.options import build_options
from nnlo.reporting.files import OutputFiles
from nnlo.resolve.data_lists import scores_only_test_data
from nnlo.resolve.evaluation import is_same_loss
from nnlo.resolve.held_out import HeldOutFiles
from nnlo.resolve.option_set import Values
from nnlo.resolve.stored_model import StoredModel
from nnlo.storage.io.atomic import WriteError
from nnlo.storage.io.files import check_writable, write_history
from nnlo.text.formatting import format_metric_short
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.weights import FROM_CHECKPOINT, WeightsArguments


def format_metrics(metrics: Mapping[str, float], prefix: str = "") -> str:
    return ", ".join(f"{prefix}{name} {format_metric_short(value)}" for name, value in metrics.items())


def complete_options(user_options: Values) -> dict[str, Any]:
    """The options, with the seed of the weights' training as the default. All ranks call this."""
    stored = broadcast_result(lambda: _read_stored_options(user_options))
    stored.pop("loss", None)  # it may refuse labels that the default loss takes, or give no accuracy
    return stored | dict(user_options)


def _warn_of_other_loss(user_options: Values, loss: Loss) -> None:
    stored = _read_stored_options(user_options).get("loss")
    is_chosen = "loss" in user_options or loss.step.function(validates=True)
    if stored and not is_chosen and not is_same_loss(stored, loss.name):
        LOG.warning("--evaluate does not take the --loss of the training: to use that, give --loss %s", stored)


def _warn_of_other_seed(user_options: Values) -> None:
    """A `get_datasets()` that splits at random holds the same samples out only with the seed of the training."""
    stored = _read_stored_options(user_options).get("seed")
    danger = "if get_datasets() splits at random, samples that were trained on may be scored"
    if stored is None and "seed" not in user_options:
        LOG.warning("the weights do not store their seed: %s: give the --seed of the training", danger)
    elif stored is not None and stored != user_options.get("seed", stored):
        LOG.warning("the weights were trained with --seed %d: %s: drop --seed", stored, danger)


def _read_stored_options(user_options: Values) -> dict[str, Any]:
    weights = build_options(WeightsArguments, user_options)
    earlier: Mapping[str, Any] = {}
    if weights.evaluate == FROM_CHECKPOINT:
        earlier = earlier_fingerprint(build_options(CheckpointArguments, user_options).source, None) or {}
    provenance = earlier.get("provenance") or (read_provenance(weights.initial) if weights.initial else {})
    seed = provenance.get("split", {}).get("seed", earlier.get("split_seed", earlier.get("seed")))
    options = {} if seed is None else {"seed": seed}
    if "loss_name" in provenance:
        options["loss"] = provenance["loss_name"]
    return options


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
    # Before the evaluation, since the labels may not suit the default loss.
    if world_comm().rank == 0:
        _warn_of_other_loss(user_options, manager.job.given_loss)
    metrics = manager.evaluate_and_export()
    tests_only = scores_only_test_data(user_options)
    tested = test_files.score(world_comm()) if test_files and not tests_only else None
    if metrics is None:
        return
    if not manager.val_list and manager.job.config.train_split is None:
        _warn_of_other_seed(user_options)
    if tests_only:
        tested = {name.removeprefix("val_"): value for name, value in metrics.items()}
        metrics = {}
    metrics |= {f"test_{name}": value for name, value in (tested or {}).items()}
    if "output" in user_options:
        paths += _write_metrics(files, {"model": builder.name, "weights": str(builder.origin), **metrics})
    for path in paths:
        announce(f"wrote {path}", verbose=True)
    print(f"{builder.name}: {format_metrics(metrics)} ({builder.origin})", flush=True)


def _write_metrics(files: OutputFiles, document: Mapping[str, Any]) -> list[Path]:
    """Write the JSON file, beside those of earlier evaluations unless they may be overwritten. A failure is logged."""
    endings = itertools.chain(["evaluation.json"], (f"evaluation-{number}.json" for number in itertools.count(2)))
    path = next(path for path in map(files.path_for, endings) if files.overwrite or not path.exists())
    try:
        write_history(path, document)
    except WriteError as error:
        LOG.warning("%s", error)
        return []
    return [path]
