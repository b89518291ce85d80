"""Saves and loads the FSDP shards of a checkpoint, which each worker writes directly to a shared folder."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from nnlo.checkpoint.shards import ShardReader, split_shards, write_shard
from nnlo.checkpoint.store import CheckpointStore
from nnlo.combinations import LOCAL_FOLDER, refuse
from nnlo.comm.agreement import all_gather_object, run_and_broadcast, run_on_all
from nnlo.comm.base import Transport
from nnlo.logs import warn_once
from nnlo.loop.objects import LoopObjects
from nnlo.storage.serialize import Tree
from nnlo.tensors.named import find_parameter
from nnlo.tensors.sharded import is_sharded


async def check_shared_folder(transport: Transport, base: Path) -> None:
    """Raise OptionsError on all ranks unless the checkpoint folder `base` is on a file system that all share."""
    draft = CheckpointStore(base).create_draft() if transport.rank == 0 else None
    name = (await all_gather_object(transport, draft and draft.folder.name))[0]
    try:
        await run_on_all(transport, lambda: (base / name).is_dir() or refuse(LOCAL_FOLDER, folder=base))
    finally:
        if draft:
            draft.discard()


async def save_shards(workers: Transport, base: Path, objects: LoopObjects, state: Tree) -> tuple[Tree, list[Any]]:
    """Write this worker's shards; return the script's `state` with references to them, and all workers' drafts."""
    weights = {name: parameter for name, parameter in objects.module.named_parameters() if is_sharded(parameter)}
    if workers.rank == 0 and objects.distributed.holds_gradients:
        warn_once("the last checkpoint lacks the gradients that FSDP holds back within no_sync: end with a step")
    shards: dict[str, Tree] = {}
    state = split_shards(state | {"sharded_weights": weights}, shards)
    own = write_shard(base, workers.rank + 1, shards)
    while True:  # on a full disk, make room and try again
        drafts = await all_gather_object(workers, own)
        lacks_room = any(draft["lacks_room"] for draft in drafts)
        if not (lacks_room and await run_and_broadcast(workers, CheckpointStore(base).make_room)):
            return state, drafts
        if own["lacks_room"]:
            own = write_shard(base, workers.rank + 1, shards)


def load_shards(index: Tree, objects: LoopObjects, saved: Tree) -> None:
    """Load this worker's FSDP shards into the model, and into the script's `saved` state. May raise DataError."""
    reader = ShardReader(index)
    for name, reference in saved.pop("sharded_weights").items():
        reader.fill(find_parameter(objects.module, name), reference)
    saved.update(reader.join(saved, next(filter(is_sharded, objects.distributed.parameters))))
