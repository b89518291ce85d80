"""Restores each worker's script from a checkpoint. The roles restore their own state afterwards.

If the first epoch ends in the middle of a pass over a cycled loader, a checkpoint that is due is saved one step later,
and resumes exactly. If that epoch ends by a count of your own, the checkpoint is saved at once. A run that resumes from
it begins a new pass instead of continuing the old one.

With fewer workers, the `run.state` of the missing workers is dropped. nnlo warns of that if the workers' values differ.
"""

from __future__ import annotations

import math
from operator import add

from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.checkpoint.saved_script import SavedScript
from nnlo.checkpoint.schedule_changes import refuse_finished
from nnlo.checkpoint.script_schedule import follow_script
from nnlo.checkpoint.shards import index_shards
from nnlo.checkpoint.state import WorkerState
from nnlo.combinations import DIVIDED_STATE, OTHER_CHECKPOINT, refuse
from nnlo.logs import LOG
from nnlo.loop.data.contents import find_differences
from nnlo.loop.distributed.checkpoints import load_shards
from nnlo.loop.state import LoopState
from nnlo.loop.values import digest_tree
from nnlo.migrations.added_parameters import check_optimized_names
from nnlo.migrations.loop_state import WorkerReader, upgrade_script_state
from nnlo.roles.context import RankContext
from nnlo.storage.serialize import Tree
from nnlo.tensors.loading.hooks import ENTRIES_KEY
from nnlo.validation.model import write_weights


class LoopCheckpoint(RestoredCheckpoint):
    """A checkpoint for the roles, without the scripts' states. `first_worker` caches the state already read."""

    def __init__(self, restored: RestoredCheckpoint, reader: WorkerReader, first_worker: dict[int, Tree]) -> None:
        vars(self).update(vars(restored))  # shared, so that dropping the tensors frees them
        self.reader = reader
        self.first_worker = first_worker

    def read_worker(self, number: int) -> WorkerState:
        saved = self.first_worker.get(number) or self.reader.read(number)
        return WorkerState({**saved, "computing": {**saved["computing"], "loop": None}, "ranges": []})

    def drop_tensors(self) -> None:
        super().drop_tensors()
        self.first_worker.clear()


class ScriptStates:
    """Reads the scripts' states from a checkpoint on rank 0. What a worker has not saved comes from the first.

    Args:
        workers: The number of workers that resume.
        batches: The number of batches in a pass over the first loader; 0 if it is not known.
        epoch_steps: How many of these batches, or slices of them, a worker gets.

    Attributes:
        for_roles: The rest of the checkpoint.

    Raises:
        OptionsError: If the checkpoint is not from a custom loop.
    """

    def __init__(self, restored: RestoredCheckpoint, workers: int, batches: int, epoch_steps: int) -> None:
        self._restored = restored
        numbers = restored.worker_numbers
        self._first_number = numbers[0]
        self._reader = WorkerReader(restored, batches)
        self._first = self._reader.read(numbers[0])
        if "loop" not in self._first["computing"]:
            refuse(OTHER_CHECKPOINT, folder=restored.checkpoint.folder)
        self._has_same_workers = numbers == list(range(1, workers + 1))
        if self._first["computing"]["loop"].get("has_own_optimizers") and not self._has_same_workers:
            refuse(DIVIDED_STATE, workers=len(numbers))
        self._positions = {number: self._read(number)["computing"]["loop"]["position"] for number in numbers}
        if not self._has_same_workers:
            self._warn_of_own_states(numbers)
            logs = self._first["computing"]["loop"]["logs"]
            for number in numbers:
                if number > workers:  # the first worker takes over the epoch's logged sums, so that none are lost
                    for name, sums in self._read(number)["computing"]["loop"]["logs"].items():
                        logs[name] = list(map(add, logs.get(name, (0.0, 0.0)), sums))
        job = restored.checkpoint.fingerprint
        self._step_ratio = 1.0  # a worker's steps in an epoch, divided by those in the saved run, if that is known
        if len(numbers) != workers and not job.get("split_batches") and epoch_steps and isinstance(job["batch"], int):
            self._step_ratio = epoch_steps / math.ceil(job["samples"] / (job["batch"] * len(numbers)))
        self._shard_index = index_shards(restored.checkpoint)
        self.for_roles = LoopCheckpoint(restored, self._reader, {numbers[0]: self._first})  # the rest of the checkpoint

    def _warn_of_own_states(self, numbers: list[int]) -> None:
        first = _digest_own_states(self._first["computing"]["loop"])
        different: set[str] = set()
        for number in numbers[1:]:
            other = _digest_own_states(self._read(number)["computing"]["loop"])
            different.update(name for name, _, _ in other - first)
        for name in sorted(different):
            LOG.warning(
                "restore: %s has a different state on each worker, and the number of workers has changed: new workers "
                "get the first worker's state, and the state of missing workers is dropped",
                name,
            )

    def _read(self, number: int) -> Tree:
        return self._first if number == self._first_number else self._reader.read(number)

    def read(self, number: int, is_finished: bool) -> SavedScript:
        """Return the saved state to send to worker `number`, which passes it to `load_script_state`."""
        first = self._first["computing"]
        if number in self._positions:
            own = self._read(number)["computing"]
        else:
            own = {**first, "loop": {**first["loop"], "logs": {}, "recent_logs": {}}}
        objects = first["loop"]["objects"] | own["loop"]["objects"]
        if is_finished:  # its result is a model whose pruned weights are current
            objects.pop("pruned", None)
        position = self._positions[number if self._has_same_workers else self._first_number]
        return SavedScript(
            loop={**own["loop"], "objects": objects, "position": position},
            weights=dict(self._restored.master.weights),
            local=own["local"],
            entries=first["local"].get(ENTRIES_KEY),  # the same for all, so that their weights stay equal
            shards=self._shard_index,
            all_passes=[entry for position in self._positions.values() for entry in position["passes"]],
            has_same_workers=self._has_same_workers,
            step=position["step"],
            skipped_passes=own["loop"]["epoch_passes"].get("skipped", 0),
            contents=own["loop"].get("contents", {}),
            epochs=self._restored.master.epochs_closed,
            step_ratio=self._step_ratio,
            is_first_worker=number == 1,
            place=self._restored.describe_place(first["loop"]["position"]["step"]),
            is_finished=is_finished,
        )


def _digest_own_states(loop: Tree) -> set[tuple[str, int, int]]:
    """Return a (name, index, digest) for `run.state` and each prepared object whose state may differ by worker."""
    objects = loop["objects"]["others"] + loop["objects"].get("meters", [])
    states = [("the dict run.state", loop["values"]), *((f"the prepared {name}", state) for name, state in objects)]
    return {(name, number, digest_tree(state)) for number, (name, state) in enumerate(states)}


def load_script_state(state: LoopState, context: RankContext, saved: SavedScript) -> None:
    """Load a result of `ScriptStates.read` into this worker. Raise OptionsError if it does not fit the script."""
    module = context.module
    write_weights(module, context.optimized.layout, saved.weights)
    context.local_state.restore(saved.local, trains_on=not saved.is_finished)
    state.objects.restored_checks.callback(context.local_state.check_removed)
    if saved.shards:
        load_shards(saved.shards, state.objects, saved.loop)
    context.local_state.run_load_hooks(saved.local, saved.entries)
    saved.weights = {}  # `saved` is kept until the first step
    saved.local = saved.shards = saved.entries = None
    upgrade_script_state(saved, state)
    check_optimized_names(module, saved.objects, trains_on=not saved.is_finished)
    state.values.load_state_dict(saved.loop)  # already here, since the function of a LambdaLR may read `run.state`
    groups = map(saved.read_groups, range(len(saved.objects["optimizers"])))
    rates = [next((group.get("lr") for group in own), None) for own in groups]
    saved.rates = [None if rate is None else float(rate) for rate in rates]
    if saved.is_finished and (names := find_differences(saved.contents, state.contents)):
        refuse_finished("restore", f"the saved run had other training data ({names[0]} differs)")
    follow_script(state.objects, saved)
    state.load_state_dict(saved.loop)
    state.iterators.load_state_dict(saved.position, saved.all_passes, saved.has_same_workers)
    state.epoch = saved.epochs
