"""The frozen weights and constant buffers of a model in its checkpoints, so that a resume needs no seed for them.

A run writes them once. Each later checkpoint has the same file by a hard link, and so is complete by itself. The
manifest has the checksum of each tensor, by which a resumed run reads the file only if its own model differs.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from nnlo.checkpoint.store import CheckpointDraft, SavedCheckpoint
from nnlo.io_errors import suppress_bad_file
from nnlo.model.local_state import decode_tensors, encode_tensors
from nnlo.tensors.flat import Layout
from nnlo.tensors.module_state import list_tensors, write_tensors
from nnlo.tensors.named import compute_checksum, is_plain_dense, named_tensors, saved_name

CONSTANTS_FILE = "constants.safetensors"
#: The optional key of a manifest with the `checksums` of the tensors, and the `Layout.shapes_digest` as `shapes`.
CONSTANTS_KEY = "constants"


class ConstantsFile:
    """Adds the constants of one run to its checkpoints. Create it before the training."""

    def __init__(self, module: nn.Module, layout: Layout, restored: SavedCheckpoint | None) -> None:
        sent = {slot.name for slot in (*layout.parameters, *layout.buffers, *layout.counters)}
        tensors = {name: one for name, one in named_tensors(module).items() if name not in sent and is_plain_dense(one)}
        self._module = module
        self._checksums = {saved_name(name): compute_checksum(tensor) for name, tensor in tensors.items()}
        self._shapes_digest = layout.shapes_digest
        self._earlier: Path | None = restored.folder if restored else None
        self._last_draft: CheckpointDraft | None = None

    def write(self, draft: CheckpointDraft) -> dict[str, Any]:
        """Give `draft` the file, if the model has constants; returns the entries for its manifest."""
        if not self._checksums:
            return {}
        self._earlier = (self._last_draft and self._last_draft.final_folder) or self._earlier
        self._last_draft = draft
        if self._earlier:
            with suppress_bad_file(self._earlier):
                earlier = SavedCheckpoint(self._earlier)
                if CONSTANTS_KEY in earlier.manifest and draft.share(earlier, CONSTANTS_FILE):
                    return {CONSTANTS_KEY: earlier.manifest[CONSTANTS_KEY] | {"shapes": self._shapes_digest}}
        # A tensor that has changed after all is part of the state of each worker.
        tensors = list_tensors(self._module)
        changed = _find_differing(tensors, self._checksums)
        checksums = {name: value for name, value in self._checksums.items() if name in tensors and name not in changed}
        draft.write_tree(CONSTANTS_FILE, encode_tensors({name: tensors[name] for name in checksums}))
        return {CONSTANTS_KEY: {"checksums": checksums, "shapes": self._shapes_digest}}


def _find_differing(tensors: Mapping[str, Tensor], checksums: Mapping[str, int]) -> list[str]:
    names = (name for name in checksums if name in tensors and is_plain_dense(tensors[name]))
    return [name for name in names if compute_checksum(tensors[name]) != checksums[name]]


def describe_constants(saved: SavedCheckpoint) -> dict[str, Any]:
    """What a checkpoint has under `CONSTANTS_KEY`; empty if it has no constants."""
    return dict(saved.manifest.get(CONSTANTS_KEY, {}))


def find_other_constants(module: nn.Module, stored: Mapping[str, Any]) -> list[str]:
    """The names of the module's tensors that differ from the constants, given a result of `describe_constants`."""
    return _find_differing(list_tensors(module), stored.get("checksums", {}))


def read_constants(saved: SavedCheckpoint, names: Collection[str]) -> dict[str, Tensor]:
    """Read some of a checkpoint's constants. Raises DataError if their file is damaged."""
    tree = saved.read_tree(CONSTANTS_FILE)
    return decode_tensors({name: tree[name] for name in names})


def write_constants(module: nn.Module, constants: Mapping[str, Tensor]) -> None:
    """Give the module those constants that fit it. The digest of its layout shows if any does not."""
    own = list_tensors(module)
    fitting = {name for name, one in constants.items() if name in own and own[name].shape == one.shape}
    write_tensors(module, {name: constants[name] for name in fitting})
