"""Serialises trained weights for the way from a block to the coordinator, which writes the best ones."""

from __future__ import annotations

import io

import torch
from safetensors.torch import save
from torch import Tensor, nn

from nnlo.training.checkpoint.parcel import deserialize, serialize
from nnlo.training.io.atomic import replacing
from nnlo.training.io.weights import WeightFiles, detached, untied


def packed_weights(module: nn.Module) -> bytes:
    """The contents of both files described in `nnlo.training.io.weights`, as one message."""
    state, plain = detached(module), io.BytesIO()
    torch.save(state, plain)
    files = {"safetensors": save(untied(state), metadata={"format": "pt"}), "pt": plain.getvalue()}
    return serialize({name: as_tensor(data) for name, data in files.items()})


def write_packed(paths: WeightFiles, message: bytes) -> None:
    """Write the files in a message of `packed_weights` without parsing them. Raises DataError."""
    files = deserialize(message, "a block")
    for path, data in ((paths.safetensors, files["safetensors"]), (paths.pt, files["pt"])):
        with replacing(path) as scratch:
            scratch.write_bytes(data.numpy().tobytes())


def as_tensor(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)
