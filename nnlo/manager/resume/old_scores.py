"""Keeps the scores in a checkpoint from judging a run that resumes with another validation or another metric."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from pathlib import Path

from torch.optim.lr_scheduler import ReduceLROnPlateau

from nnlo.logs import LOG
from nnlo.model.global_batch.reductions import LossReduction
from nnlo.resume.checkpoint import RestoredCheckpoint
from nnlo.resume.fingerprint import ValidationChange, compare_validation
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.base import Coordinator
from nnlo.roles.coordinator.checkpointer import keep_best_monitor
from nnlo.storage.checkpoint.store import CheckpointStore
from nnlo.storage.io.earlier_best import keep_earlier_best
from nnlo.storage.provenance import Provenance
from nnlo.training.callbacks import Callback
from nnlo.training.job import Job
from nnlo.training.score_rules import FreshStart, ScoreKeeper, ScoreRule, find_scored_metrics
from nnlo.training.stopping import EarlyStopping


def warn_of_outdated_stop(restored: RestoredCheckpoint, provenance: Provenance) -> None:
    """Warn if the patience of a finished run has run out on other validation data."""
    if not restored.record.stop_reason.startswith(f"{EarlyStopping.flag} val_"):
        return
    change = compare_validation(restored.provenance, provenance)
    if change is not ValidationChange.NONE:
        data = "other validation data" if change is ValidationChange.PROVEN else "validation data that may differ"
        LOG.warning("--restore: the saved run stopped early on %s: to go on, give another patience", data)


def warn_of_fresh_starts(fresh_starts: Iterable[FreshStart]) -> None:
    """Copy the best files of rules that start anew, and warn. A new rule without such files needs no warning."""
    for rule, earlier in fresh_starts:
        kept = keep_earlier_best(map(Path, rule.files))
        if earlier:
            cause = f"{rule.name} went by {earlier.describe_scores()}, and now goes by {rule.describe_scores()}"
        elif kept:
            cause = f"the checkpoint has no best {rule.metrics[0]} for {rule.name}"
        else:
            continue
        LOG.warning("--restore: %s", "; ".join([f"{cause}, so it starts anew", *kept]))


def review_old_scores(coordinator: Coordinator, context: RankContext, callbacks: Sequence[Callback]) -> None:
    """Once all state is restored, forget the scores of other metrics and of other validation data, with warnings."""
    restored = context.restored
    if restored is None:
        return
    warn_of_fresh_starts(_review_keep_best(coordinator, context, restored))
    warn_of_fresh_starts(_review_plateaus(coordinator, restored))
    if "validation" not in context.provenance:
        return
    change = compare_validation(restored.provenance, context.provenance)
    if change is not ValidationChange.PROVEN:
        _warn_of_other_batch(coordinator.job, restored.provenance, context.provenance)
    if change is ValidationChange.NONE:
        return
    keepers = [callback for callback in callbacks if isinstance(callback, ScoreKeeper)]
    keeps_best_by_validation = restored.record.best_metric.startswith("val_")
    best_files = _list_best_checkpoint(coordinator.job) if keeps_best_by_validation else []
    for keeper in keepers:
        best_files += keeper.list_best_files()
    # Also if the scores are kept: on other data, a better score need not mean better weights.
    copies = keep_earlier_best(best_files)

    if change is ValidationChange.PROVEN:
        parts = ["the saved run had other validation data, so the best score and the patience start anew"]
        if keeps_best_by_validation:
            coordinator.checkpointer.best = math.nan
        for keeper in keepers:
            keeper.forget_validation_scores()
        for config in coordinator.controller.schedulers:
            if isinstance(config.scheduler, ReduceLROnPlateau) and config.follows_validation:
                _reset_plateau(config.scheduler)
    else:
        parts = [
            "the validation data may differ from those of the saved run, or only have another order or container, so "
            "the best score and the patience are kept: if they do differ, begin a new run from its weights (--weights)"
        ]
    parts += copies
    if context.train_data.held_out:
        parts.append("--train-split may now hold out samples that were trained on: give the data in their old order")
    LOG.warning("--restore: %s", "; ".join(parts))


def _review_keep_best(coordinator: Coordinator, context: RankContext, restored: RestoredCheckpoint) -> list[FreshStart]:
    """Reset --keep-best if it has another metric or direction."""
    monitor = keep_best_monitor(coordinator.job, context)
    if monitor is None or not restored.record.best_metric:
        return []
    rule = ScoreRule.of("--keep-best", monitor.name, monitor.mode, _list_best_checkpoint(coordinator.job))
    earlier = ScoreRule.of(rule.name, restored.record.best_metric, restored.record.best_mode)
    if rule.has_same_scores(earlier):
        return []
    coordinator.checkpointer.best = math.nan
    return [FreshStart(rule, earlier)]


def _review_plateaus(coordinator: Coordinator, restored: RestoredCheckpoint) -> list[FreshStart]:
    """Reset each plateau scheduler whose best score is one of another metric.

    That happens only to an object that the script has used before: a new one has been stepped with the history.
    """
    fresh_starts = []
    for config in coordinator.controller.schedulers:
        scheduler = config.scheduler
        if not (isinstance(scheduler, ReduceLROnPlateau) and config.monitor):
            continue
        rule = ScoreRule.of(type(scheduler).__name__, config.monitor, scheduler.mode)
        earlier = ScoreRule(rule.name, find_scored_metrics([scheduler.best], restored.history))
        if earlier.metrics and not rule.has_same_scores(earlier):
            _reset_plateau(scheduler)
            fresh_starts.append(FreshStart(rule, earlier))
    return fresh_starts


def _reset_plateau(scheduler: ReduceLROnPlateau) -> None:
    scheduler.best = scheduler.mode_worse
    scheduler.num_bad_epochs = 0


def _list_best_checkpoint(job: Job) -> list[Path]:
    """The checkpoint that --keep-best keeps, if there is one."""
    folder = job.config.checkpoints.checkpoint
    name = folder and CheckpointStore(folder).best_name()
    return [folder / name] if folder and name else []


def _warn_of_other_batch(job: Job, saved: Provenance, current: Provenance) -> None:
    """Warn if validation batches have another size, unless the loss is known to be a mean over samples."""
    step = job.loss.step
    if job.loss.reduction is LossReduction.MEAN and not step.function(validates=True):
        return
    if "validation" in saved:
        size = saved["validation"]["batch"]
        is_changed = size != current["validation"]["batch"]
    else:  # up to version 0.9.0, which validated files in batches of up to 256
        size = 256
        is_changed = bool(job.val_files) and job.config.data.val_batch != size
    if is_changed:
        LOG.warning(
            "--restore: the validation batches have another size than in the saved run: if the loss is no mean over "
            "samples, val_loss cannot be compared with its earlier values: %s",
            f"validate in batches of {size} (--val-batch)" if size else "drop --val-batch",
        )
