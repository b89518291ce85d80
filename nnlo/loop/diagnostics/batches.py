"""Warns of likely mistakes in how a script uses the batches of its prepared loaders.

nnlo sees a script's calls, but not what it does with their results, and a right program may make the same calls as a
wrong one. So these checks only warn, and none of them changes what is computed.
"""

from __future__ import annotations

from nnlo.data.cut import Shares
from nnlo.data.datasets.layout import FIRST_BATCHES
from nnlo.logs import LOG
from nnlo.loop.data.contents import find_differences
from nnlo.loop.data.iterators import IteratorState, LoaderIterator, LossBatches
from nnlo.loop.data.streams import Sharding
from nnlo.loop.driver import RoleDriver
from nnlo.loop.state import LoopState
from nnlo.storage.serialize import Tree


class BatchWarnings:
    """Watches the script's fetches, backward passes and collective calls, and warns of misused loaders.

    Attributes:
        has_checkpoints: Whether the run saves checkpoints, which depend on the position in each loader.
        has_read: Whether this worker has read a loader to its end since the last collective call, without training.
        has_gathered_outputs: Whether a gather has joined rows with gradients since the last loss.
        measured: The keys of the loaders whose `len` the script has taken before their sharding was known.
    """

    def __init__(self, driver: RoleDriver, state: LoopState, has_checkpoints: bool) -> None:
        self._driver = driver
        self._iterators = state.iterators
        self.has_checkpoints = has_checkpoints
        self._given: set[str] = set()  # the warnings that have been logged
        self._resumed: set[str] = set()  # the keys of the loaders that have resumed a pass from a checkpoint
        self._ended: list[LoaderIterator] | None = None  # the training passes at the first loss without a batch
        self.has_read = False
        self.has_gathered_outputs = False
        self.measured: set[str] = set()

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

    def check_new_pass(self, iterator: LoaderIterator) -> None:
        """Warn, when a pass over a loader begins, if its shards differ in length or its order repeats an old one."""
        source = iterator.source
        sampler = source.kept_sampler
        # Under torchrun, the sampler would pad the shards to one length, on which the script's collectives may rely.
        if sampler is not None and sampler.total_size > len(sampler.dataset):  # type: ignore[arg-type]
            self.warn(
                "the shards of a validation loader differ in length, since nnlo leaves out the samples that its "
                "DistributedSampler repeats: if your script combines the results with collectives of its own, leave "
                "that loader unprepared; if it is for training, give run.prepare() train=True"
            )
        number = iterator.seeds.number
        # Outside `run.epochs`, a script counts its epochs itself, and a resumed script begins to count from 0 again.
        if source.key in self._resumed and iterator.epoch is None and source.read_epoch() in range(number):
            self._resumed.remove(source.key)
            self.warn(
                f"restore: the sampler has the epoch {source.read_epoch()} in pass {number}, and repeats an earlier "
                "order, since a counter of your own starts over: leave set_epoch to nnlo"
            )

    def check_resumed_pass(self, iterator: LoaderIterator, saved: Tree) -> None:
        """Warn if a pass that resumes from `saved`, its state in a checkpoint, may repeat or miss samples."""
        self._resumed.add(iterator.source.key)
        # With other workers, none has a saved position of its own, and nnlo cannot divide such a loader's rest anew.
        if iterator.source.sharding.has_own_batches and saved["own"] is None:
            self.warn("restore: a loader that shards itself starts its pass over, since the workers differ")
        if iterator.epoch is not None and not saved["spans_epochs"]:
            self.warn(
                f"restore: the epoch goes on with batch {iterator.queue.fetched}, as run.batch_index does; "
                "enumerate(), islice() and sums of your own start over. An inner loop over range(n) takes all n steps "
                "again, unless it is range(run.step, (epoch + 1) * n)"
            )
        # A position is an index, so it means other samples if the script has shuffled the dataset in place.
        for name in find_differences(saved.get("contents", {}), iterator.list_steady_contents())[:1]:
            self.warn(
                f"restore: {name} is not as it was at the checkpoint, so this pass may repeat some samples and "
                "miss others: make it depend on the epoch alone, as by sorting it before each shuffle"
            )

    def check_training(self, iterator: LoaderIterator) -> None:
        """Warn, when training on `iterator` begins, if `len(loader)` was wrong."""
        source = iterator.source
        if source.key in self.measured and source.sharding.kind is Sharding.BY_GROUP:
            self.warn(
                "the stream shards itself, which only its first batch has shown, so len(loader) was divided by the "
                "workers until now: if len(dataset) is the length of one shard, use len(loader.loader)"
            )

    def check_part(self, share: float, shares: Shares) -> None:
        """Warn if the workers' slices of a batch are unequal while the script has a process group of its own.

        `share` is the size of this worker's slice relative to the mean, and `shares` are all workers' proportions.
        """
        if self._driver.has_asked_for_group and (share != 1 or min(shares) != max(shares)):
            self.warn(
                "the workers' parts of a batch differ in size, so collectives of your own that assume equal parts, "
                "such as an all_reduce divided by the world size, give wrong results or hang: replace them by "
                "run.gather(), run.sum() or run.mean()"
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

    def check_loss(self, batches: LossBatches, has_weight: bool) -> None:
        """Warn if a loss mixes unequally sharded loaders, or comes from batches kept after their loader ended.

        `has_weight` says whether the script has passed `samples` or `batch` to `Run.backward`.
        """
        # A loss of gathered outputs is the same on all workers, so their weights do not matter.
        is_global = self.has_gathered_outputs
        self.has_gathered_outputs = False
        shares = [batch.share for batch in batches.new.values()]
        if not (has_weight or is_global or batches.reads_terms) and any(
            abs(share - shares[0]) > 1e-9 for share in shares
        ):
            self.warn(
                "the batches of two loaders are sharded unequally among the workers, and the loss is weighted by the "
                "first loader's batch: give each loss its own run.backward(loss, batch=batch)",
                everywhere=True,
            )

        # The rest is about losses that belong to no fetched batch, from the second such loss in a row.
        if self._iterators.of_last_loss:
            self._ended = None
            return
        if self._ended is None:  # a single loss after a pass may be a regularisation
            self._ended = [
                iterator for iterator in (*batches.ended, *self._iterators.trained) if iterator.source.trains
            ]
            return
        for iterator in self._ended:
            is_kept = iterator.state is (IteratorState.REPEATED if iterator.is_trained else IteratorState.EXHAUSTED)
            # Kept batches do harm only if a checkpoint needs their position, or the loss a weight by their sizes.
            matters = (iterator.is_trained and self.has_checkpoints) or not (has_weight or iterator.queue.shares == {1})
            if is_kept and matters:
                self.warn(
                    "the loop trains after the end of a prepared loader. If it trains on batches that it has kept, as "
                    "itertools.cycle() and list() do, nnlo knows neither their sizes nor their position: write "
                    "`while True: yield from loader`"
                )

    def check_joined(self) -> None:
        """Warn if the script has evaluated on a sharded loader without combining the workers' results."""
        if self._iterators.unjoined is not None:
            self._iterators.unjoined = None
            self.warn(
                "the loop has gone through a prepared loader, of which each worker gets only its shard, and has not "
                "combined the results: write run.sum(total) / run.sum(count) after the pass, or "
                "output, y = nnlo.gather((model(x), y)) within it, or use a loader that is not prepared"
            )

    def compare_reading(self, have_all_read: bool) -> None:
        """Warn if this worker has read a prepared loader to its end and another worker has not.

        Call this at a collective call, where the workers have told each other their `has_read`.
        """
        if self.has_read and not have_all_read:
            self._iterators.unjoined = None  # `check_joined` would warn of the same pass again
            self.warn(
                "a worker has gone through a prepared loader and another has not, so it has seen only its shard of the "
                "data: evaluate on all workers with run.mean(), or use a loader that is not prepared",
                everywhere=True,
            )
        self.has_read = False
