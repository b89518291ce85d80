"""Serialises trained weights for the way from a block to the coordinator, which writes the best ones.

What the coordinator of a search and its blocks tell each other: work, verdicts after each epoch, and outcomes.
"""

from __future__ import annotations

import io
from dataclasses import dataclass
from enum import StrEnum

import torch
from safetensors.torch import save
from torch import Tensor, nn

from nnlo.optimize.trial import Parameters, Status
from nnlo.training.checkpoint.serialize import deserialize, serialize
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


@dataclass(frozen=True)
class Work:
    """What a block is to do: train trial `number` until the end of epoch `until`.

    known: the number of epochs whose figures were reported before, if the trial is resumed.
    """

    number: int
    parameters: Parameters
    until: int
    known: int = 0


class EpochDecision(StrEnum):
    """What the coordinator tells a block about the trial that it trains, usually after an epoch."""

    ON = "on"  # train on, until the end of epoch `until`
    REST = "rest"  # pause the training at this rung
    STOP = "stop"  # end the training for good
    LEAVE = "leave"  # the job ends: interrupt the training so that it can be resumed


@dataclass(frozen=True)
class Verdict:
    say: EpochDecision
    until: int = 0
    reason: str | None = None


@dataclass(frozen=True)
class Outcome:
    """How a block's work on a trial ended, as its master reports it.

    status: RUNNING if the training was interrupted; `reason` is then what ended the job, or None if ranks died. figure:
    None if the trial failed, or if its figure was reported before. figures: those after each epoch, unless reported
    before.
    """

    status: Status
    figure: float | None = None
    spread: float | None = None
    folds: tuple[float, ...] = ()
    figures: tuple[float, ...] = ()
    reason: str | None = None
