"""`Run.log`: finds the batch that a logged number belongs to, and so the number's weight in the mean.

What a script logs after its training, such as a test score, is added to the history and the report.
"""

from __future__ import annotations

from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.logs import announce
from nnlo.loop.collectives import Collectives
from nnlo.loop.driver import RoleDriver
from nnlo.loop.handover import Stage
from nnlo.loop.logs import VALIDATION_PREFIX, merge_logs
from nnlo.loop.progress import Progress
from nnlo.loop.rendezvous import FOLLOW
from nnlo.reporting.loggers.progress import metric_parts
from nnlo.training.recorder import NON_METRIC_KEYS


def log_value(collectives: Collectives, name: str, value: float | Tensor) -> None:
    """Add `value` to the epoch's running mean of `name`, weighted by the current batch size."""
    state = collectives.state
    fetcher = collectives.fetcher
    progress = collectives.progress
    stage = collectives.driver.handover.stage
    if name in NON_METRIC_KEYS and name != "lr":
        raise OptionsError(f"run.log(): '{name}' has another meaning in the history: rename it")
    if isinstance(value, Tensor) and value.numel() != 1:
        raise OptionsError(f"run.log(): {name} has the shape {tuple(value.shape)}: give one number")
    is_late = stage is Stage.DONE
    if is_late and not progress.is_finished and progress.final_buffers:
        return
    number: float | Tensor = value.detach() if isinstance(value, Tensor) else value
    number = number.float().reshape(()) if isinstance(number, Tensor) and not number.is_cpu else float(number)
    if collectives.micro_batch_logs is not None:
        collectives.micro_batch_logs[name] = number
        return

    is_validation = is_late or name.startswith(VALIDATION_PREFIX)
    if is_validation:
        progress.watch.note_validation()
    if is_validation and not is_late:
        progress.note_score(name)
    iterator = fetcher.find_reading()
    state.shard_scores.note_log(iterator)
    if iterator is None or iterator.is_trained:
        iterator = None if is_validation else fetcher.find_training()
    weight = 1
    if iterator is not None:
        iterator.note_join()
        weight = iterator.current.samples
    elif is_validation and state.iterators.unjoined is not None:
        weight = state.iterators.unjoined.queue.samples
    elif not is_validation:
        weight = fetcher.count_samples() or int(not state.iterators.drawn.fetched)

    collectives.warnings.check_log(name)
    state.logs.add(name, number, weight)
    is_of_step = iterator.source.trains if iterator else stage is Stage.TRAINING
    if "log_every" in collectives.options and is_of_step and not is_validation:
        state.recent_logs.add(name, number, weight)
    if is_late:
        state.has_late_logs = True
        _add_to_last_epoch(collectives.driver, merge_logs([state.logs.read()]))


def _add_to_last_epoch(driver: RoleDriver, values: dict[str, float]) -> None:
    history = driver.history
    if history and history["epochs"]:
        history["epochs"][-1].update(values)


class LateLogs:
    """Publishes the late values of a run once. `is_tracked` says whether the run has had a tracker."""

    def __init__(self, progress: Progress, is_tracked: bool) -> None:
        self._progress = progress
        self._is_tracked = is_tracked
        self._published: dict[str, float] = {}

    def publish(self, verbose: bool) -> None:
        """Average the values logged after training over the workers, print them, and add them to the history."""
        progress = self._progress
        driver = progress.driver
        if progress.state.has_late_logs and (driver.is_open or driver.worker.world_size == 1):
            progress.state.has_late_logs = False
            progress.rendezvous.meet(FOLLOW)
        values = progress.rendezvous.late_logs
        _add_to_last_epoch(driver, values)
        if repr(values) == repr(self._published) or driver.worker.rank:
            return
        self._published = values
        announce("  ".join(metric_parts(values)), verbose)
        if self._is_tracked:
            progress.warnings.warn(
                f"the tracker's record has ended with the training, and lacks {', '.join(values)}: log within the "
                "last epoch, or to a run that your script has opened"
            )
        if driver.history and driver.files and driver.files.history.exists():
            driver.files.write_history(driver.history)
            if driver.files.report.exists():
                driver.files.write_report(driver.history)
