"""Upgrades a worker's part of a loop's checkpoint: on rank 0 as it is read, and then for the script's objects."""

from __future__ import annotations

from functools import cached_property

from nnlo.algos import Pattern
from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.checkpoint.saved_script import SavedScript
from nnlo.checkpoint.schedule_changes import find_other_rate, read_position
from nnlo.data.datasets.lengths import find_length
from nnlo.data.scheduler import UNBOUNDED
from nnlo.loop.data.shards import WorkerRank
from nnlo.loop.data.source import FIRST, LoaderSource
from nnlo.loop.objects import LoopObjects
from nnlo.loop.state import LoopState
from nnlo.manager.data_setup.datasets import DATASET_ORDER
from nnlo.migrations.compiled_names import rename_modules
from nnlo.migrations.passes import upgrade_pool
from nnlo.migrations.schedules import infer_start, name_start
from nnlo.storage.serialize import Tree

_LATER_COUNTS = ("phase", "first_epoch", "first_step", "start", "backward_passes")


class WorkerReader:
    """Reads the workers' states in today's form. A pass over the first loader has `batches`; 0 if that is not known."""

    def __init__(self, restored: RestoredCheckpoint, batches: int) -> None:
        self._restored = restored
        self._numbers = restored.worker_numbers
        self._batches = batches

    def read(self, number: int) -> Tree:
        """Read the state of worker `number`; that of a `fit` stays as it is. Raise DataError if it is damaged."""
        saved = self._restored.read_worker(number).tree
        computing = saved["computing"]
        if "loop" not in computing:
            return saved
        computing.setdefault("local", {})
        defaults: Tree = {"values": {}, "recent_logs": {}, "epoch_passes": {}}
        defaults |= {"epoch_random": None, "script_random": None}
        loop = computing["loop"] = defaults | computing["loop"]
        if "position" not in loop:  # before version 0.2.0
            # At an epoch's end, the loop has the random state from before the next epoch's first lines.
            loop["position"] = self._find_position(number, is_within_epoch="random" not in loop)
            computing["random"] = loop.pop("random", computing["random"])
        loop["position"] = dict.fromkeys(_LATER_COUNTS, 0) | loop["position"]
        return saved

    @cached_property
    def _left(self) -> dict[int, list[Tree]]:
        """The batches that are left for each worker, as ranges [epoch, first, count]."""
        dealer = self._restored.master.scheduler
        if dealer is None:
            return {number: list(self._restored.read_worker(number).spans) for number in self._numbers}
        left = {number: list(dealer["granted"].get(number, ())) for number in self._numbers}
        for pool in dealer["pools"]:
            unassigned = [pool["epoch"], pool["next"], UNBOUNDED]
            left.setdefault(pool["workers"][0], []).extend([*pool["returned"], unassigned])
        return left

    def _find_position(self, number: int, is_within_epoch: bool) -> Tree:
        restored = self._restored
        job = restored.checkpoint.fingerprint
        epoch = restored.master.epochs_closed
        entry = {"loader": FIRST, "number": epoch, "earlier_reads": 0, "spans_epochs": False, "done": []}
        entry["spans"] = [span[1:] for own in self._left.values() for span in own if span[0] == epoch]
        entry["stride"] = int((job.get("order") or "1").removeprefix(DATASET_ORDER))
        if job["exchange"] == Pattern.GOSSIP.value:
            entry["repetition"], entry["position"], _ = min(self._left[number])
        else:
            starts = [span[1] for span in self._left[number] if span[0] == epoch]
            entry["position"] = min(starts, default=self._batches)
        # That format has no count of the script's steps. Only in its mode allreduce was every round one step.
        step = restored.master.batches_done // len(self._numbers)
        if job["mode"] == "allreduce":
            step = restored.rounds
        passes = [entry] if is_within_epoch else []
        return {"step": step, "is_within_epoch": is_within_epoch, "loaders": {}, "passes": passes}


def upgrade_script_state(saved: SavedScript, state: LoopState) -> None:
    """Upgrade what needs the script's objects and loaders in a result of `ScriptStates.read`, before it is loaded."""
    if "optimizer_uses" not in saved.objects:  # up to version 0.7.0
        _upgrade_objects(saved, state.objects)
    for key, grouping in saved.position.pop("groups", {}).items():  # up to version 0.14.0
        if grouping.startswith("loss per"):  # the loop fetched in groups, so its saved prefetch depth is wrong
            passes, trains, _, spans_epochs = saved.position["loaders"][key]
            saved.position["loaders"][key] = [passes, trains, None, spans_epochs]
    for entry in saved.position["passes"]:
        if "index" not in entry:
            entry["index"] = _count_done_steps(entry, state.iterators.sources.get(FIRST), len(saved.all_passes))


def _upgrade_objects(saved: SavedScript, objects: LoopObjects) -> None:
    old = saved.objects
    optimizers = old["optimizers"]
    defaults: Tree = {"initial_settings": {}, "meters": [], "late": {}, "attached": {}, "trainable": []}
    defaults |= {"groups": [[] for _ in optimizers], "optimizer_uses": [None for _ in optimizers]}
    new = saved.loop["objects"] = defaults | old
    if "schedulers" in old:
        return
    own = objects.state_dict()
    if "meters" not in old:  # such a checkpoint has no module that overloads ==, as a metric may
        new["modules"] = list(old["modules"])
        for index, module in enumerate(objects.first_modules):
            if not isinstance(module == objects.module, bool):
                new["modules"].insert(index, own["modules"][index])
    new["modules"] = rename_modules(new["modules"], [name for name, _ in own["modules"]])
    new["schedulers"] = [_infer_start(saved, objects, index) for index in range(len(old["others"]))]


def _infer_start(saved: SavedScript, objects: LoopObjects, index: int) -> Tree | None:
    """The start of one of the saved "others"; None if it is no scheduler, which the checkpoint does not say."""
    others = saved.objects["others"]
    name, state = others[index]
    counts_steps = read_position(state) is not None
    if len(others) != len(objects.first_others):
        return name_start(name) | {"optimizer": 0} if counts_steps and len(objects.first_optimizers) == 1 else None
    own = objects.scheduler_starts[index]
    if not own:
        return None
    if own["name"] != name:
        return name_start(name) | {"optimizer": own["optimizer"]} if counts_steps else None
    old_rates = objects.read_initial_rates(saved.initial_settings, own["optimizer"])
    new_rates = objects.read_initial_rates(objects.initial_settings, own["optimizer"])
    return infer_start(state, objects.first_others[index], own, bool(find_other_rate(old_rates, new_rates)), saved.warn)


def _count_done_steps(saved: Tree, source: LoaderSource | None, workers: int) -> int:
    """The steps done in a pass that was saved before version 0.2.0; 0 if its sampler has no length."""
    if source is None or source.is_stream:
        return int(saved["position"])
    length = find_length(source.all_batches)
    if length is None:
        return 0
    batches = source.count_batches(WorkerRank(0, 1), length)
    return max(0, batches - len(upgrade_pool(saved, batches)["pool"])) // workers
