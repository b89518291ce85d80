"""The shards of a checkpoint: each worker writes its own, and any number of workers can read their parts from all.

In a worker's state, a reference takes the place of each sharded tensor. The file of a shard has, under the key of each
reference, the values that its worker held and the index at which they start.

On a resume, rank 0 verifies the checksums of all saved shards, and each worker opens only the shards that it needs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from nnlo.checkpoint.store import CheckpointDraft, SavedCheckpoint
from nnlo.errors import DataError
from nnlo.storage.serialize import PIECE_BYTES, StoredTensor, Tree, read_outline
from nnlo.tensors.sharded import (
    find_axis,
    is_data_parallel,
    is_first_replica,
    is_sharded,
    local_part,
    locate,
    make_sharded,
)
from nnlo.tensors.structure import map_leaves

SHARD_PREFIX = "shard-"
_KEY = "nnlo.shard"


def split_shards(tree: Tree, shards: dict[str, Tree], key: str = "") -> Tree:
    """The tree with references; this worker's parts go to `shards`. Raises TypeError for a tensor without parts."""
    if isinstance(tree, dict):
        return {name: split_shards(item, shards, f"{key}/{name}") for name, item in tree.items()}
    if isinstance(tree, list | tuple):
        items = [split_shards(item, shards, f"{key}/{index}") for index, item in enumerate(tree)]
        return items if isinstance(tree, list) else tuple(items)
    if not is_sharded(tree):
        return tree
    if not is_data_parallel(tree):
        raise TypeError(f"{key} is a DTensor with the placements {tree.placements}: keep its full_tensor() instead")
    if is_first_replica(tree):
        shards[key] = {"start": [indices.start for indices in locate(tree)], "values": local_part(tree)}
    return {_KEY: key, "shape": list(tree.shape), "axis": find_axis(tree)}


def write_shard(base: Path, number: int, shards: dict[str, Tree]) -> dict[str, Any]:
    """Write the file of worker `number` below the checkpoint folder; returns what `CheckpointDraft.adopt` takes."""
    draft = CheckpointDraft(base)
    draft.write_tree(f"{SHARD_PREFIX}{number}.safetensors", shards)
    return draft.hand_over()


def index_shards(checkpoint: SavedCheckpoint) -> Tree:
    """Find which shard has which part of each tensor, for `ShardReader`; None without shards. Raises DataError.

    Tensors that are cut alike share a table, so the index does not grow with the depth of a model times its workers.
    A table has a row for each part: the number of its file, its first indices and its shape.
    """
    names = [name for name in checkpoint.manifest["files"] if name.startswith(SHARD_PREFIX)]
    if not names:
        return None
    rows = defaultdict(list)
    dtypes = {}
    for number, name in enumerate(names):
        for key, part in read_outline(checkpoint.folder / name).items():
            rows[key].append((number, *part["start"], *part["values"].shape))
            dtypes[key] = str(part["values"].dtype).removeprefix("torch.")
    tables: dict[tuple[Any, ...], int] = {}
    table_of = {key: tables.setdefault(tuple(table), len(tables)) for key, table in rows.items()}
    return {
        "folder": str(checkpoint.folder),
        "names": names,
        "tables": [torch.tensor(table, device="cpu") for table in tables],
        "table_of": table_of,
        "dtypes": dtypes,
    }


class ShardReader:
    """Reads this worker's parts, and opens only the shards that have some. Raises DataError if one cannot be read."""

    def __init__(self, index: Tree) -> None:
        self._index = index
        self._read_outline = cache(read_outline)

    def fill(self, tensor: Tensor, reference: Tree) -> Tensor:
        """Give a tensor the values that a reference stands for."""
        key = reference[_KEY]
        copied = 0
        if key in self._index["table_of"]:
            box = locate(tensor)
            table = self._index["tables"][self._index["table_of"][key]]
            for column, own in enumerate(box, 1):  # keep the parts that overlap this worker's indices
                starts = table[:, column]
                stops = starts + table[:, column + len(box)]
                table = table[starts.clamp(min=own.start) < stops.clamp(max=own.stop)]
            for number in table[:, 0].tolist():
                part = self._read_outline(Path(self._index["folder"], self._index["names"][number]))[key]
                copied += copy_overlap(tensor, part["values"], part["start"])
        if copied != local_part(tensor).numel():
            raise DataError(f"--restore: the shards do not add up to {key}: all workers have to hold a part of it")
        return tensor

    def join(self, tree: Tree, like: Tensor) -> Tree:
        """The tree with new sharded tensors in the place of its references, on the mesh and device of `like`."""

        def read(reference: Tree) -> Tensor:
            dtype = getattr(torch, self._index["dtypes"][reference[_KEY]])
            return self.fill(make_sharded(reference["shape"], dtype, reference["axis"], like), reference)

        return map_leaves(tree, lambda part: isinstance(part, dict) and _KEY in part, read)


def copy_overlap(tensor: Tensor, stored: StoredTensor, start: Sequence[int]) -> int:
    """Copy what this worker holds of a stored block, which begins at `start`; returns the number of elements."""
    local = local_part(tensor)
    if not stored.shape:
        local.copy_(stored.read_rows(0, 1)[0])
        return 1
    targets = []
    sources = []
    for own, first, length in zip(locate(tensor), start, stored.shape, strict=True):
        common = range(max(own.start, first), min(own.stop, first + length))
        if not common:
            return 0
        targets.append(slice(common.start - own.start, common.stop - own.start))
        sources.append(slice(common.start - first, common.stop - first))
    target = local[tuple(targets)]
    step = max(1, PIECE_BYTES // stored.row_bytes)
    for row in range(0, len(target), step):
        piece = target[row : row + step]
        piece.copy_(stored.read_rows(sources[0].start + row, len(piece))[:, *sources[1:]])
    return target.numel()
