"""`Run.log`: which batch a number belongs to, and so which weight it has in the mean."""

from __future__ import annotations

from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.loop.calls.late_logs import add_to_last_epoch
from nnlo.loop.collectives import Collectives
from nnlo.loop.handover import Stage
from nnlo.loop.logs import VALIDATION_PREFIX, merge_logs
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
        progress.validated_after = progress.micro_steps
    iterator = fetcher.find_reading()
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
        add_to_last_epoch(collectives.driver, merge_logs([state.logs.read()]))
