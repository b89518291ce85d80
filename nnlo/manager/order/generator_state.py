"""Keeps the state of a user's stream of batches alike on all workers, and hands it its state from a checkpoint."""

from __future__ import annotations

import copy
from contextlib import nullcontext
from functools import partial
from itertools import islice
from typing import Any

from nnlo.checkpoint.fingerprint import has_other_data
from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.comm.agreement import run_and_gather, run_on_all
from nnlo.comm.base import Transport
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.data.base import Data
from nnlo.data.datasets.batches import PyDatasetData, find_batch_source
from nnlo.data.datasets.wrappers import IterableData
from nnlo.data.order.epoch_starts import EpochStarts
from nnlo.data.plan import TrainingDataPlan
from nnlo.io_errors import suppress_unless_io_error
from nnlo.manager.data_probe import read_on_all
from nnlo.manager.setup.held_generators import find_generators
from nnlo.roles.context import RankContext
from nnlo.runtime.rng import isolated_rng
from nnlo.storage.serialize import Tree, deserialize, load_object_state, serialize
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import GeneratorState, SeedPurpose, derive_seed

_SUBJECT = "the state of the training loader"


def has_own_generator(data: Data) -> bool:
    """Whether `data` is of a user's subclass with `generate_data`, and not nnlo's wrapper of another stream."""
    return data.makes_batches and not isinstance(data, IterableData | PyDatasetData)


async def share_object(transport: Transport, job: JobPlan, data: Data) -> tuple[Data, EpochStarts | None]:
    """Return the object to probe and to train on, and what checkpoints keep of it. Every rank must call this.

    A process probes only once. If rank 0 shares it with the first worker, both take one object, so that the worker's
    has had as many passes as those of the other workers. That object is set to epoch 0.
    """

    def prepare() -> tuple[Data, EpochStarts]:
        if hasattr(data, "set_epoch"):  # which may shuffle, so all ranks need the same random numbers
            with nullcontext() if data.shards_itself else isolated_rng(derive_seed(job.seed, SeedPurpose.SHUFFLE, 0)):
                data.set_epoch(0)
        return data, EpochStarts(data)

    if has_own_generator(data):
        return await read_on_all(transport, prepare)
    return data, EpochStarts(data) if isinstance(data, IterableData) else None


def copy_with_own_list(data: Data) -> Data:
    """Return a copy whose passes do not shuffle the file names of the training."""
    twin = copy.copy(data)
    if "file_names" in vars(twin):  # not through the setter, since a subclass's may change the names
        vars(twin)["file_names"] = list(vars(twin)["file_names"])
    return twin


async def watch_loader(transport: Transport, job: JobPlan, starts: EpochStarts | None) -> None:
    """Have checkpoints keep the state of the training loader, if it has one.

    Every rank must call this right after the pass that counts the samples, since later probes stop within a pass.
    """
    # Virtual workers share one loader, whose state is that of whichever pass has begun last.
    worker_ranks = sum(bool(node.worker) for node in job.topology.nodes)
    shares_loader = isinstance(transport, VirtualTransport) and worker_ranks > 1
    if starts and not shares_loader:
        find = partial(LoaderState.find, starts.data) if job.config.may_checkpoint else lambda: None
        starts.loader = await read_on_all(transport, find)


async def start_generator(
    transport: Transport, job: JobPlan, plan: TrainingDataPlan, restored: RestoredCheckpoint | None
) -> None:
    """Rewind the random generators of the training data, and hand the data their states from a checkpoint.

    Every rank must call this, after the last read of the set-up. `restored` is the checkpoint on rank 0.
    """
    if plan.rewind:
        await run_on_all(transport, plan.rewind)
    starts = plan.epoch_starts
    if starts is None:
        return
    starts.generators = {path: GeneratorState(held) for path, held in find_generators({"data": starts.data}).items()}
    message = await run_on_all(transport, lambda: serialize(_read_epoch_starts(job, restored)) if restored else b"")
    if message := (await transport.all_gather_bytes(message))[0]:
        starts.load(deserialize(message, "rank 0"), plan.is_replicated)
    if plan.is_replicated and job.topology.workers > 1 and not job.splits_batches:
        unresized = restored if restored and restored.master.workers == job.topology.workers else None
        by_rank = await run_and_gather(transport, lambda: unresized and unresized.find_oldest_epoch())
        starts.oldest_resumed = by_rank[0]


async def start_replay_check(transport: Transport, job: JobPlan, context: RankContext) -> None:
    """Have the first worker record the order of its epochs, and compare the order of an interrupted epoch.

    Every rank must call this.
    """
    plan = context.train_data
    check = plan.replay_check
    if check is None or not job.config.checkpoints.is_used:
        return

    def read() -> bytes:
        restored = context.restored
        if not restored or has_other_data(restored.provenance, context.provenance):  # which has its own warning
            return serialize(({}, None))
        return serialize((restored.read_orders(), restored.interrupted_epoch))

    message = await run_on_all(transport, lambda: read() if transport.rank == 0 else b"")
    orders, interrupted_epoch = deserialize((await transport.all_gather_bytes(message))[0], "rank 0")
    if transport.rank != job.topology.leads[0]:
        return
    check.start(orders)
    if plan.sampler:  # the loader of a stream knows by itself where it resumes, and reports each batch
        if interrupted_epoch is not None:
            check.resume_within(interrupted_epoch)
        plan.sampler.report_to(check)


def _read_epoch_starts(job: JobPlan, restored: RestoredCheckpoint) -> dict[int, Any]:
    """Return what the workers have saved of their generators, by their numbers from 0."""
    saved = {}
    for number in restored.worker_numbers:
        if state := restored.read_worker(number).generator:
            saved[number - 1] = state
        if job.splits_batches or not saved:  # the others have the same, or nothing either
            break
    return saved


class LoaderState:
    """Saves and restores a loader that has `state_dict` and `load_state_dict`, such as torchdata's.

    The state is taken between two passes, and a resumed run skips the finished batches of its epoch. A state from
    within a pass would include the batches that were read ahead, and could not begin the epoch anew for another number
    of workers.

    A loader whose state cannot be saved or loaded still trains. `ReplayCheck` warns if its order then differs.

    Attributes:
        first: The state when this object was created; None if no checkpoint can hold that state.
    """

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self.first = self.save()

    @classmethod
    def find(cls, data: Data) -> LoaderState | None:
        """The state of the loader that `data` iterates over; None if there is no loader with both methods."""
        loader = find_batch_source(data)
        return cls(loader) if hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict") else None

    def save(self) -> Tree:
        """A copy of the present state; None if no checkpoint can hold the state."""
        with suppress_unless_io_error(_SUBJECT), isolated_rng(0):
            return deserialize(serialize(self._loader.state_dict()), _SUBJECT)
        return None

    def restore(self, saved: Tree) -> None:
        """Give the loader a state from the end of a pass, so that it goes on with the following pass."""
        # Some datasets begin every later pass at a loaded position, so a state is not loaded without need.
        if serialize(saved) == serialize(self.first):
            return
        with isolated_rng(0):
            with suppress_unless_io_error(_SUBJECT):
                self._load(saved)
                return
            if self.first is not None:  # the saved state does not fit, as with another `num_workers`
                self._load(self.first)

    def _load(self, state: Tree) -> None:
        """Load a state from the end of a pass. Some loaders then begin a new pass; others first end the old pass."""
        load_object_state(self._loader, state)
        begins_new_pass = bool(list(islice(self._loader, 1)))
        if begins_new_pass:
            load_object_state(self._loader, state)
            # torchdata applies a state at its next use, which would undo the restoring of its generator.
            self._loader.state_dict()
