"""Rank 0's part of a training: it leads the others, and writes the results."""

from __future__ import annotations

from typing import TYPE_CHECKING

from nnlo.comm.agreement import all_gather_object, raise_on_all
from nnlo.comm.base import Transport
from nnlo.errors import DataError, TrainingError
from nnlo.manager.outputs import Results, accounted, told_of
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.base import Coordinator
from nnlo.roles.coordinator.checkpointer import load_callback_states
from nnlo.roles.dispatch import make_coordinator
from nnlo.training.callbacks import Callbacks
from nnlo.training.checkpoint.lock import claimed
from nnlo.training.history import History, outcome
from nnlo.training.io.atomic import joined
from nnlo.training.io.export import Exports
from nnlo.training.job import Job
from nnlo.training.loggers.progress import Progress
from nnlo.training.loggers.run_log import RunLog

if TYPE_CHECKING:
    from nnlo.manager.manager import MPIManager


class Leading:
    """Rank 0's part of a training."""

    def __init__(
        self, manager: MPIManager, transport: Transport, job: Job, setup: RankContext, exports: Exports | None
    ) -> None:
        self._manager, self._transport, self._job, self._setup = manager, transport, job, setup
        self._exports = exports

    async def run(self, history: History) -> History:
        """Train, write the results, and agree with the workers on whether the run failed."""
        manager, job, transport = self._manager, self._job, self._transport
        log = RunLog(job, history)
        progress = [Progress(job.epochs, self._setup.train_data.samples)] if manager.verbose else []
        callbacks = Callbacks([*manager.callbacks, log, *progress])
        callbacks.set_manager(manager)
        master = make_coordinator(job, self._setup, callbacks, manager, history)
        manager.model = master.validation.snapshot.module
        manager.recorder, manager.pools = master.recorder, self._setup.train_data.pools
        manager.plan = self._setup.plan
        manager.restored = self._setup.restored is not None
        callbacks.on_train_begin({})
        done = self._continue()
        master.checkpointer.check()
        callbacks.on_epoch_begin(done, {})
        if manager.files is not None:
            manager.files.written = ()
        claim = claimed(job.checkpoints.checkpoint)
        with accounted(manager.files, history, master.seconds), told_of(master.checkpointer), claim:
            await master.run()
            master.failure = master.failure or untrained(history)
            unwritten = await self._finish(master, callbacks, history)
        log.wrote(manager.files.written if manager.files else ())
        await raise_on_all(transport, master.failure or unwritten)
        del manager.recorder
        return history

    def _continue(self) -> int:
        """Restore callbacks and stop requests from the checkpoint, if any; returns the number of epochs done."""
        restored, manager = self._setup.restored, self._manager
        if restored is None:
            return 0
        load_callback_states(manager.callbacks, restored.record["callbacks"])
        Callbacks([one for one in manager.callbacks if one.retells]).retell(restored.history)
        if restored.record["stopping"] and not restored.saved.about["over"]:
            manager.stop(restored.record["stop"])
        return restored.epochs

    async def _finish(self, master: Coordinator, callbacks: Callbacks, history: History) -> DataError | None:
        """Write the results, including what the workers report; returns the error if files could not be written.

        The weights are written first, so that no later failure can lose them.
        """
        self._conclude(master, history)
        files, model, failed = self._manager.files, self._manager.model, master.failure is not None
        results = Results(files, model, self._exports) if files is not None and model is not None else None
        lost = results.keep_weights() if results and not failed else None
        if self._job.worker_accuracy:
            await raise_on_all(self._transport, None)
            history["workers"] = dict(filter(None, await all_gather_object(self._transport, None)))
        figures, spans = await self._manager.observation.end(self._transport)
        history.update(figures)
        try:
            callbacks.on_train_end(history["epochs"][-1] if history["epochs"] else {})
        finally:
            unwritten: DataError | None = joined([lost, *(results.write(history, spans, failed) if results else [])])
            if files and not failed and not files.wanted.weights:  # so that only the last checkpoint holds them
                unwritten = unwritten or master.checkpointer.fault
        ended = master.failure or unwritten
        state = "failed" if unwritten else history["outcome"].partition(":")[0]
        master.checkpointer.write_status(state, ended.exit_code if ended else 0)
        return unwritten

    def _conclude(self, master: Coordinator, history: History) -> None:
        """Record in the history how long training took and how it ended."""
        stopped = self._manager.stop_training and not master.finished
        history["seconds"] = master.seconds()
        history["outcome"] = outcome(master.failure, stopped)
        history["stop_reason"] = (self._manager.stop_reason or "a callback") if stopped else None
        if stopped and not (self._manager.stop_at_once or master.failure):
            master.validation.close_partial_epoch(master)


def untrained(history: History) -> TrainingError | None:
    """The error if there was not a single batch, or none that could be read."""
    epochs = history["epochs"]
    if epochs and not epochs[-1]["samples"]:
        return TrainingError("generate_data() yielded nothing to train on: it must begin anew in each call")
    if any(entry["updates"] for entry in epochs) or not any(entry["skipped"] for entry in epochs):
        return None
    return TrainingError("no batch could be read, so nothing was trained: --check-data names the files")
