"""Restores each worker's script from a checkpoint. The roles restore their own state afterwards."""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass, replace
from operator import add

from nnlo.algos import Pattern
from nnlo.combinations import DIVIDED_STATE, OTHER_CHECKPOINT, refuse
from nnlo.data.scheduler import UNBOUNDED
from nnlo.logs import LOG
from nnlo.loop.data.shards import WorkerRank, list_pool
from nnlo.loop.data.source import FIRST, LoaderSource
from nnlo.loop.distributed.checkpoints import load_shards
from nnlo.loop.roles.resumed_schedule import follow_script
from nnlo.loop.state import LoopState
from nnlo.loop.values import digest_tree, has_changed_values
from nnlo.manager.data_setup import DATASET_ORDER
from nnlo.roles.context import RankContext
from nnlo.roles.validation.model import ValidationModel
from nnlo.storage.checkpoint.serialize import Tree
from nnlo.storage.checkpoint.shards import index_shards
from nnlo.tensors.named import as_real, find_parameter
from nnlo.torch_compat import BATCH_NORMS
from nnlo.training.checkpoint_contents import RestoredCheckpoint

_VALUES = "the dict run.state"


@dataclass(frozen=True)
class LoopCheckpoint(RestoredCheckpoint):
    """A checkpoint for the roles, without the scripts' states. `first_worker` caches the state already read."""

    first_worker: dict[int, Tree]

    def read_worker(self, number: int) -> Tree:
        saved = self.first_worker.get(number) or super().read_worker(number)
        loop = saved["computing"].get("loop", {})
        # At an epoch's end, versions before 0.2.0 store the random state from before the next epoch's first lines.
        computing = {**saved["computing"], "loop": None, "random": loop.get("random", saved["computing"]["random"])}
        return {**saved, "computing": computing, "ranges": []}

    def drop_tensors(self) -> None:
        super().drop_tensors()
        self.first_worker.clear()


class ScriptStates:
    """Reads the scripts' states from a checkpoint on rank 0. What a worker has not saved comes from the first.

    Args:
        restored: The checkpoint.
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
        numbers = list(filter(restored.has_worker, range(1, restored.history["ranks"])))
        self._first_number = numbers[0]
        self._first = restored.read_worker(numbers[0])
        if "loop" not in self._first["computing"]:
            refuse(OTHER_CHECKPOINT, folder=restored.checkpoint.folder)
        self._has_same_workers = numbers == list(range(1, workers + 1))
        if self._first["computing"]["loop"].get("has_own_optimizers") and not self._has_same_workers:
            refuse(DIVIDED_STATE, workers=len(numbers))
        if "position" in self._first["computing"]["loop"]:
            self._positions = {number: self._read(number)["computing"]["loop"]["position"] for number in numbers}
        else:
            self._positions = self._migrate_positions(numbers, batches)
        if not self._has_same_workers:
            self._warn_of_own_states(numbers, workers)
            for number in numbers:
                if number > workers:
                    self._keep_logs(self._read(number)["computing"]["loop"])
        self._step_ratio = self._find_step_ratio(len(numbers), workers, epoch_steps)
        self._shard_index = index_shards(restored.checkpoint)
        self.for_roles = LoopCheckpoint(
            restored.checkpoint, restored.master, restored.record, {numbers[0]: self._first}
        )

    def _find_step_ratio(self, saved_workers: int, workers: int, epoch_steps: int) -> float:
        """Return a worker's steps in an epoch, divided by those in the saved run; 1 if that is not known."""
        job = self._restored.checkpoint.manifest["job"]
        if saved_workers == workers or job.get("split_batches") or not (epoch_steps and isinstance(job["batch"], int)):
            return 1.0
        saved_steps: int = math.ceil(job["samples"] / (job["batch"] * saved_workers))
        return epoch_steps / saved_steps

    def _keep_logs(self, dropped: Tree) -> None:
        """Add the epoch's logged sums of a worker that does not resume to the first worker's, so that none are lost."""
        logs = self._first["computing"]["loop"]["logs"]
        for name, sums in dropped["logs"].items():
            logs[name] = list(map(add, logs.get(name, (0.0, 0.0)), sums))

    def _warn_of_own_states(self, numbers: list[int], workers: int) -> None:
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
        # Workers with equal parts have equal counts, which look like copies of one value.
        if numbers[-1] > workers and _VALUES not in different and has_changed_values(self._first["computing"]["loop"]):
            LOG.warning(
                "restore: the run.state of missing workers is dropped. It equals the first worker's, so this matters "
                "only if each worker keeps its part of a total there: add run.sum(value) to such a total"
            )

    def _read(self, number: int) -> Tree:
        return self._first if number == self._first_number else self._restored.read_worker(number)

    def read(self, number: int) -> Tree:
        """Return the saved state to send to worker `number`, which passes it to `load_script_state`."""
        first = self._first["computing"]
        if number in self._positions:
            own = self._read(number)["computing"]
        else:
            own = {**first, "loop": {**first["loop"], "logs": {}, "recent_logs": {}}}
        centre = self._restored.master.get("stepper", self._restored.master)
        return {
            **own["loop"],
            "shards": self._shard_index,
            "objects": first["loop"]["objects"] | own["loop"]["objects"],
            "position": self._positions[number if self._has_same_workers else self._first_number],
            "all_passes": [entry for position in self._positions.values() for entry in position["passes"]],
            "is_own": self._has_same_workers,
            "local": own.get("local", {}),
            "weights": {name: centre[name] for name in ("vector", "buffers", "counters")},
            "epoch": self._restored.epochs_closed,
            "step_ratio": self._step_ratio,
            "is_first": number == 1,
        }

    def _migrate_positions(self, numbers: list[int], batches: int) -> dict[int, Tree]:
        """Return each worker's data position from a checkpoint of before version 0.2.0, converted to today's format."""
        restored = self._restored
        job = restored.checkpoint.manifest["job"]
        epoch = restored.epochs_closed
        dealer = restored.master.get("dealer")
        if dealer is None:
            left = {number: list(self._read(number)["ranges"]) for number in numbers}
        else:
            left = {number: list(dealer["granted"].get(number, ())) for number in numbers}
            for pool in dealer["pools"]:
                unassigned = [pool["epoch"], pool["next"], UNBOUNDED]
                left.setdefault(pool["workers"][0], []).extend([*pool["returned"], unassigned])
        stride = int((job.get("order") or "1").removeprefix(DATASET_ORDER))
        spans = [span[1:] for own in left.values() for span in own if span[0] == epoch]
        is_within_epoch = "random" not in self._first["computing"]["loop"]
        # That format has no count of the script's steps. Only in its mode allreduce was every round one step.
        step = (
            restored.checkpoint.manifest["rounds"]
            if job["mode"] == "allreduce"
            else restored.master["batches"] // len(numbers)
        )
        positions = {}
        for number in numbers:
            entry = {"loader": FIRST, "number": epoch, "earlier_reads": 0, "spans_epochs": False}
            entry |= {"spans": spans, "stride": stride, "done": []}
            if job["exchange"] == Pattern.GOSSIP.value:
                entry["repetition"], entry["position"], _ = min(left[number])
            else:
                entry["position"] = min((span[1] for span in left[number] if span[0] == epoch), default=batches)
            passes = [entry] if is_within_epoch else []
            positions[number] = {"step": step, "is_within_epoch": is_within_epoch, "loaders": {}, "passes": passes}
        return positions


def _digest_own_states(loop: Tree) -> set[tuple[str, int, int]]:
    """Return a (name, index, digest) for `run.state` and each prepared object whose state may differ by worker."""
    objects = loop["objects"]["others"] + loop["objects"].get("meters", [])
    states = [(_VALUES, loop.get("values", {})), *((f"the prepared {name}", state) for name, state in objects)]
    return {(name, number, digest_tree(state)) for number, (name, state) in enumerate(states)}


def _migrate_index(saved: Tree, source: LoaderSource | None, workers: int) -> int:
    """Return the steps done in a pass that was saved before version 0.2.0; 0 if its sampler has no length."""
    if source is None or source.is_stream:
        return int(saved["position"])
    with suppress(TypeError, NotImplementedError):
        batches = source.count_batches(WorkerRank(0, 1))
        return max(0, batches - len(list_pool(saved, batches))) // workers
    return 0


def _keep_old_cut(state: LoopState) -> None:
    """Allow batch slices of one sample when resuming a run from before version 0.3.0, unless it has BatchNorm."""
    if not any(isinstance(layer, BATCH_NORMS) for model in state.objects.modules for layer in model.modules()):
        for source in state.iterators.sources.values():
            source.least_part = source.least_part if source.loader.drop_last else 1


def load_script_state(state: LoopState, context: RankContext, saved: Tree) -> None:
    """Load a result of `ScriptStates.read` into this worker. Raise OptionsError if it does not fit the script."""
    module = context.module
    layout = context.optimized.layout
    weights = saved.pop("weights")
    for slot in layout.parameters:
        as_real(find_parameter(module, slot.name).data).copy_(slot.view(weights["vector"]))
    ValidationModel(module, replace(layout, parameters=())).load_state_dict(weights | {"vector": weights["vector"][:0]})
    context.local_state.load_state_dict(saved.pop("local"))
    if shards := saved.pop("shards"):
        load_shards(shards, state.objects, saved)
    state.values.load_state_dict(saved)  # already here, since the function of a LambdaLR may read `run.state`
    if not saved["is_finished"]:
        follow_script(state.objects, saved)
    if saved["is_first"]:
        state.objects.warn_of_other_settings(saved["objects"])
    state.load_state_dict(saved)
    if saved["position"].get("draws") is None:
        _keep_old_cut(state)
    for entry in saved["position"]["passes"]:
        if "index" not in entry:
            entry["index"] = _migrate_index(entry, state.iterators.sources.get(FIRST), len(saved["all_passes"]))
    state.iterators.load_state_dict(saved["position"], saved["all_passes"], saved["is_own"])
    state.epoch = saved["epoch"]
