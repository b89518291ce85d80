"""Warns of loaders that lose speed, delay a checkpoint, or do not give the workers the samples of one process."""

from __future__ import annotations

from nnlo.data.datasets.layout import FIRST_BATCHES
from nnlo.logs import LOG
from nnlo.loop.data.contents import find_differences
from nnlo.loop.data.iterators import LoaderIterator, LossBatches
from nnlo.loop.driver import RoleDriver
from nnlo.loop.state import LoopState
from nnlo.storage.serialize import Tree


class BatchWarnings:
    """Watches the script's fetches, backward passes and collective calls, and warns of misused loaders."""

    def __init__(self, driver: RoleDriver, state: LoopState) -> None:
        self._driver = driver
        self._iterators = state.iterators
        self._given: set[str] = set()  # the warnings that have been logged
        #: Whether this worker has read a loader to its end since the last collective call, without training on it.
        self.has_read = False

    def warn(self, text: str, everywhere: bool = False) -> None:
        """Log a warning once. Only the first worker logs it, since all workers run the same script.

        Set `everywhere` for a mistake that the first worker may not see: then every worker that calls this logs it.
        """
        if text not in self._given and self._driver.group and (everywhere or self._driver.worker.rank == 0):
            self._given.add(text)
            LOG.warning(text)

    def warn_of_waiting_checkpoint(self) -> None:
        """Warn that no checkpoint can be saved within this epoch, since the script could not resume from there."""
        self.warn(
            "in this pass, a checkpoint waits for the end of the epoch, also on a preemption, since a resumed loop "
            "might repeat steps: if an epoch has n steps, write `for _ in range(run.step, (epoch + 1) * n)` on all "
            "workers; or count by run.steps(), which saves after any step"
        )

    def check_resumed_pass(self, iterator: LoaderIterator, saved: Tree) -> None:
        """Warn if a pass that resumes from `saved`, its state in a checkpoint, may repeat or miss samples."""
        # With other workers, none has a saved position of its own, and nnlo cannot divide such a loader's rest anew.
        if iterator.source.sharding.has_own_batches and saved["own"] is None:
            self.warn("restore: a loader that shards itself starts its pass over, since the workers differ")
        # A position is an index, so it means other samples if the script has shuffled the dataset in place.
        for name in find_differences(saved.get("contents", {}), iterator.list_steady_contents())[:1]:
            self.warn(
                f"restore: {name} is not as it was at the checkpoint, so this pass may repeat some samples and "
                "miss others: make it depend on the epoch alone, as by sorting it before each shuffle"
            )

    def check_drawn_size(self) -> None:
        """Warn if the training batches that `Run.split` gets have fewer samples than there are workers."""
        size = self._iterators.drawn_size
        workers = self._driver.worker.world_size
        # A single short batch proves nothing, so wait until a full one has to have been among them.
        if size < workers and self._iterators.drawn.fetched == FIRST_BATCHES:
            self.warn(
                f"run.split(): a batch of {size} is too small for {workers} workers, so some workers rest: raise "
                "the batch size, or start fewer ranks"
            )

    def check_batch_size(self, size: int) -> None:
        """Warn if a loader's batches cannot be split, as when its items are whole batches."""
        if size == 1 < self._driver.worker.world_size:
            self.warn(
                "the loader has batch_size=1, so one worker does all the work: if its items are whole batches, leave "
                "it unprepared, and pass each through run.split()"
            )

    def check_loss(self, batches: LossBatches) -> None:
        """Warn if a loss that counts by the first loader's samples mixes unequally sharded loaders."""
        shares = [batch.share for batch in batches.new.values()]
        if any(abs(share - shares[0]) > 1e-9 for share in shares):
            self.warn(
                "the batches of two loaders are sharded unequally among the workers, and the loss is weighted by the "
                "first loader's batch: give each loss its own run.backward(loss, batch=batch)",
                everywhere=True,
            )

    def compare_reading(self, have_all_read: bool) -> None:
        """Warn if this worker has read a prepared loader to its end and another worker has not.

        Call this at a collective call, where the workers have told each other their `has_read`.
        """
        if self.has_read and not have_all_read:
            self.warn(
                "a worker has gone through a prepared loader and another has not, so it has seen only its shard of the "
                "data: evaluate on all workers with run.mean(), or use a loader that is not prepared",
                everywhere=True,
            )
        self.has_read = False
