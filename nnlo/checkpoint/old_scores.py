"""Keeps the scores in a checkpoint from judging a run that resumes with another validation or another metric."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path

from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from nnlo.checkpoint.fingerprint import has_other_validation
from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.checkpoint.store import CheckpointStore, SavedCheckpoint
from nnlo.io_errors import suppress_bad_file
from nnlo.logs import LOG
from nnlo.model.inspect.state import preserve_state
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.base import Coordinator
from nnlo.training.best_weights import keep_earlier_best
from nnlo.training.callbacks import Callback
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.score_rules import BestWeights, FreshStart, ScoreKeeper, ScoreRule, find_scored_metrics

#: What rounding may change in a score, as on another number of ranks.
_TOLERANCE = 1e-4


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
    """Once all state is restored, forget the scores of other metrics, and validate the best weights once more.

    Scores without weights, as those of a patience, are forgotten if the validation has changed. Where no best weights
    show whether it has, the fingerprint of the validation data decides.
    """
    restored = context.restored
    if restored is None:
        return
    warn_of_fresh_starts(_review_keep_best(coordinator, restored))
    warn_of_fresh_starts(_review_plateaus(coordinator, restored))
    if context.val_data is None or coordinator.job.config.is_trial:  # a search compares its data itself
        return
    keepers = [(keeper, keeper.find_best_weights()) for keeper in callbacks if isinstance(keeper, ScoreKeeper)]
    verdicts = [_rescore(coordinator, best) for _, best in keepers if best]
    by_validation = restored.record.best_metric.startswith("val_") and not math.isnan(coordinator.checkpointer.best)
    is_rescored = by_validation and _rescore_checkpoint(coordinator, context)
    if True in verdicts:
        cause = "the best weights have another validation score than in the saved run: the new score counts, and"
    elif False not in verdicts and has_other_validation(restored.provenance, context.provenance):
        cause = "the saved run had other validation data, or another order of them:"
    else:
        return

    if by_validation and not is_rescored:
        coordinator.checkpointer.best = math.nan
    copies = []
    for keeper in (keeper for keeper, best in keepers if best is None):
        copies += keep_earlier_best(keeper.list_best_files())
        keeper.forget_validation_scores()
    for config in coordinator.controller.schedulers:
        if isinstance(config.scheduler, ReduceLROnPlateau) and config.follows_validation:
            _reset_plateau(config.scheduler)
    LOG.warning("--restore: %s", "; ".join([f"{cause} any patience starts anew", *copies]))


def _rescore(coordinator: Coordinator, best: BestWeights) -> bool | None:
    """Validate the best weights, and let a changed score count. Returns whether the validation differs, if known."""
    score = coordinator.validation.score_weights(best.load, best.epoch).get(best.monitor.name)
    if score is None:  # the metric is not one of a single model
        return None
    if math.isclose(score, best.score, rel_tol=_TOLERANCE):
        return False
    best.set_score(score)
    return None if best.may_be_newer and best.monitor.is_better(score, best.score) else True


def _rescore_checkpoint(coordinator: Coordinator, context: RankContext) -> bool:
    """Validate the checkpoint that --keep-best keeps; returns whether there is one.

    Its score says nothing about the validation, since asynchronous updates may have followed the validated weights.
    """
    for folder in _list_best_checkpoint(coordinator.job):
        with suppress_bad_file(folder):
            best = RestoredCheckpoint(SavedCheckpoint(folder))
            break
    else:
        return False
    with preserve_state(context.module):
        best.fit_to_loss(context.module, context.layout)
    master = best.master
    weights = master.weights | ({} if master.average is None else {"vector": master.average})
    checkpointer = coordinator.checkpointer
    assert checkpointer.monitor is not None

    def load(module: nn.Module) -> None:
        coordinator.validation.model.load_state_dict(weights)

    set_score = partial(setattr, checkpointer, "best")
    _rescore(coordinator, BestWeights(checkpointer.monitor, checkpointer.best, master.epochs_closed, load, set_score))
    return True


def _review_keep_best(coordinator: Coordinator, restored: RestoredCheckpoint) -> list[FreshStart]:
    """Reset --keep-best if it has another metric or direction."""
    monitor = coordinator.checkpointer.monitor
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


def _list_best_checkpoint(job: JobPlan) -> list[Path]:
    """The checkpoint that --keep-best keeps, if there is one."""
    folder = job.config.checkpoints.checkpoint
    name = folder and CheckpointStore(folder).best_name()
    return [folder / name] if folder and name else []
