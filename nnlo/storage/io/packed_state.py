"""A `state_dict` as a tree for a message or a checkpoint, which refers to its tensors instead of copying them."""

from __future__ import annotations

import io
from collections.abc import Mapping
from copy import copy
from typing import Any

import torch
from torch import Tensor

from nnlo.storage.serialize import save_to_bytes
from nnlo.tensors.named import view_bytes, view_memory
from nnlo.tensors.pt_files import PickledEntry, read_pt
from nnlo.tensors.structure import fill_outline, make_outline


def pack_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """The tree for a result of `copy_state_dict`. Its keys are part of the format of checkpoints."""
    pickles = {name: entry for name, entry in state.items() if isinstance(entry, PickledEntry)}
    plain: Any = copy(state)
    plain.update(dict.fromkeys(pickles))
    outline, tensors = make_outline(plain)
    return {
        "outline": _as_tensor(save_to_bytes(outline)),  # which keeps ties and metadata
        "tensors": [view_bytes(tensor) for tensor in tensors],
        "pickles": {name: [_as_tensor(entry.content), entry.is_trusted] for name, entry in pickles.items()},
    }


def unpack_state(tree: Mapping[str, Any], is_trusted: bool) -> dict[str, Any]:
    """The inverse of `pack_state`.

    A tree `is_trusted` if this job has made it. From torch 2.10 on, a tree from a file can run no code.
    """
    file = io.BytesIO(view_memory(tree["outline"]))
    outline = torch.load(file, map_location="cpu", weights_only=False) if is_trusted else read_pt(file)
    tensors = iter(tree["tensors"])
    state: dict[str, Any] = fill_outline(outline, lambda wanted: next(tensors).view(wanted.dtype).view(wanted.shape))
    for name, (content, was_trusted) in tree["pickles"].items():
        state[name] = PickledEntry(bytes(view_memory(content)), is_trusted and was_trusted)
    return state


def _as_tensor(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)
