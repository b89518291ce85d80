"""Keeps the scores in a checkpoint from judging a run that resumes with another validation."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path

from torch.optim.lr_scheduler import ReduceLROnPlateau

from nnlo.logs import LOG
from nnlo.model.global_batch.reductions import LossReduction
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.base import Coordinator
from nnlo.storage.checkpoint.store import CheckpointStore
from nnlo.storage.io.earlier_best import copy_earlier_best
from nnlo.storage.provenance import Provenance, has_other_validation
from nnlo.training.callbacks import Callback
from nnlo.training.checkpoint_contents import RestoredCheckpoint
from nnlo.training.job import Job
from nnlo.training.metric_monitor import ScoreKeeper
from nnlo.training.stopping import EarlyStopping


def warn_of_outdated_stop(restored: RestoredCheckpoint, provenance: Provenance) -> None:
    """Warn if the patience of a finished run has run out on other validation data."""
    is_early_stop = (restored.record["stop"] or "").startswith(f"{EarlyStopping.flag} val_")
    if is_early_stop and has_other_validation(restored.provenance, provenance):
        LOG.warning("--restore: the saved run stopped early on other validation data: to go on, give another patience")


def review_old_scores(coordinator: Coordinator, context: RankContext, callbacks: Sequence[Callback]) -> None:
    """Once all state is restored, forget the scores of other validation data, with one warning."""
    restored = context.restored
    if restored is None or "validation" not in context.provenance:
        return
    if not has_other_validation(restored.provenance, context.provenance):
        _warn_of_other_batch(coordinator.job, restored.provenance, context.provenance)
        return
    best_files = _forget_best_checkpoint(coordinator, restored)
    for callback in callbacks:
        if isinstance(callback, ScoreKeeper):
            best_files += callback.forget_validation_scores()
    for config in coordinator.controller.schedulers:
        if isinstance(config.scheduler, ReduceLROnPlateau) and (config.monitor or "").startswith("val_"):
            config.scheduler.best = config.scheduler.mode_worse
            config.scheduler.num_bad_epochs = 0
    parts = ["the saved run had other validation data, so the best score and the patience start anew"]
    if copies := copy_earlier_best(best_files):
        parts.append(f"its best files are kept as {', '.join(map(str, copies))}")
    if context.train_data.held_out:
        parts.append("--train-split may now hold out samples that were trained on: give the data in their old order")
    LOG.warning("--restore: %s", "; ".join(parts))


def _forget_best_checkpoint(coordinator: Coordinator, restored: RestoredCheckpoint) -> list[Path]:
    """Reset --keep-best if it follows validations; returns the checkpoint that would then be deleted, if any."""
    folder = coordinator.job.config.checkpoints.checkpoint
    if folder is None or not (restored.record["keep_best"] or "").startswith("val_"):
        return []
    coordinator.checkpointer.best = math.nan
    name = CheckpointStore(folder).best_name()
    return [folder / name] if name else []


def _warn_of_other_batch(job: Job, saved: Provenance, current: Provenance) -> None:
    """Warn if validation batches have another size, unless the loss is known to be a mean over samples."""
    step = job.loss.step
    if job.loss.reduction is LossReduction.MEAN and not step.function(validates=True):
        return
    if "validation" in saved:
        size = saved["validation"]["batch"]
        is_changed = size != current["validation"]["batch"]
    else:  # of a release without that option
        size = None
        is_changed = job.config.data.val_batch is not None
    if is_changed:
        LOG.warning(
            "--restore: the validation batches have another size than in the saved run: if the loss is no mean over "
            "samples, val_loss cannot be compared with its earlier values: %s",
            f"validate in batches of {size} (--val-batch)" if size else "drop --val-batch",
        )
