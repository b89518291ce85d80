"""The messages between the dispatcher of a search and its blocks: assignments, verdicts, outcomes and weights."""

from __future__ import annotations

import math
import tempfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn

from nnlo.adapter import adapter_of
from nnlo.errors import describe_error
from nnlo.io_errors import find_io_error
from nnlo.logs import LOG
from nnlo.optimize.objective import LAST, Values
from nnlo.optimize.trial import Metrics, Parameters, Status
from nnlo.storage.io.atomic import WriteError, atomic_write
from nnlo.storage.io.packed_state import pack_state, unpack_state
from nnlo.storage.io.weights import WeightFiles, copy_state_dict, write_keras, write_state_dict
from nnlo.tensors.named import view_memory
from nnlo.torch_compat import get_metadata

#: A result of `pack_weights`: a tree of tensors.
PackedWeights: TypeAlias = dict[str, Any]


def copy_weights(module: nn.Module) -> dict[str, Any]:
    """A copy of a module's weights, with what a Keras model without `keras.Input` needs to take them."""
    state = copy_state_dict(module)
    get_metadata(state).update(adapter_of(module).describe_build())
    return state


def pack_weights(
    module: nn.Module | None, state: Mapping[str, Any] | None = None, only_pt: bool = False
) -> PackedWeights:
    """The weights of a trial as one message, from which the files of `WeightFiles` can be written.

    Args:
        module: The model; without it, the message has no .keras file. A Keras model is left with `state`.
        state: An earlier result of `copy_weights`; None for the weights that the module has now.
        only_pt: Leaves out the .keras file, for a search that writes no files.
    """
    has_archive = module is not None and adapter_of(module).is_keras and not only_pt
    if state is None:
        assert module is not None
        state = copy_weights(module)
    elif module is not None and has_archive:
        module.load_state_dict(state, strict=False)
    return {"state": pack_state(state), "keras": _pack_keras(module) if module is not None and has_archive else None}


def _pack_keras(module: nn.Module) -> Tensor | None:
    """The content of the model's .keras file, which only Keras can build; None, with a warning, if it cannot."""
    try:
        with tempfile.TemporaryDirectory(prefix="nnlo-keras-") as folder:
            path = Path(folder) / "model.keras"
            return torch.from_numpy(np.fromfile(path, np.uint8)) if write_keras(path, module) else None
    except (OSError, WriteError) as error:
        LOG.warning("no .keras file is written (%s)", describe_error(error.__cause__ or error))
        return None


def write_packed_weights(paths: WeightFiles, message: PackedWeights) -> None:
    """Write the files for a message of `pack_weights`. Raises WriteError."""
    write_state_dict(paths, read_packed_state(message))
    if message["keras"] is not None:
        with atomic_write(paths.keras) as scratch:
            scratch.write_bytes(view_memory(message["keras"]))


def read_packed_state(message: PackedWeights) -> dict[str, Any]:
    """The `state_dict` in a message of `pack_weights`, with the message's own tensors."""
    return unpack_state(message["state"], is_trusted=True)


@dataclass(frozen=True)
class TrialAssignment:
    """The task of a block: train trial `number` until the end of epoch `until`.

    Attributes:
        reported_epochs: The number of epochs that were reported before, if the trial is resumed.
        rank_by: The epoch whose value and weights count. Only the dispatcher knows that of a resumed search.
        seconds: What is left of the trial's time.
    """

    number: int
    parameters: Parameters
    until: int
    reported_epochs: int = 0
    rank_by: str = LAST
    seconds: float = math.inf


class EpochDecision(StrEnum):
    """The dispatcher's decision about a running trial, usually made after an epoch."""

    CONTINUE = "on"  # continue until the end of epoch `until`
    PAUSE = "rest"  # pause the training at this rung
    STOP = "stop"  # end the training for good
    INTERRUPT = "leave"  # the job is ending: interrupt the training so that it can be resumed


@dataclass(frozen=True)
class EpochVerdict:
    """A decision, with the epoch after which the trial is next to pause or end, and the reason for a stop."""

    decision: EpochDecision
    until: int = 0
    reason: str | None = None


@dataclass(frozen=True)
class TrialOutcome:
    """How a block's work on a trial ended, as its master reports it.

    Attributes:
        status: RUNNING if the training was interrupted; `reason` is then what ended the job, or None if ranks died.
        figure: The metric value that counts. None if the trial failed, or if the value was reported before.
        spread: The standard deviation of the metric over the folds.
        folds: The value that counts of each fold.
        figures: The metric value after each epoch, unless reported before.
        metrics: The numbers that go with `figure`; they are added to the reported numbers of the epoch that counts.
            With a `figure`, they include the values of the other objectives.
        other_figures: Like `figures`, for each objective after the first.
        files: The paths that the trial's callbacks write, each with the name of its callback.
        loss: The loss that ranks the trial, in words, if the user's `build` has chosen it.
    """

    status: Status
    figure: float | None = None
    spread: float | None = None
    folds: tuple[float, ...] = ()
    figures: tuple[float, ...] = ()
    reason: str | None = None
    metrics: Metrics = field(default_factory=dict)
    other_figures: tuple[tuple[float, ...], ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)
    loss: str | None = None

    def with_epochs(self, values_by_epoch: Iterable[Values]) -> TrialOutcome:
        """This outcome with the values of all objectives after each epoch."""
        curves = tuple(zip(*values_by_epoch, strict=True))
        return replace(self, figures=curves[0] if curves else (), other_figures=curves[1:])

    @property
    def is_interrupted(self) -> bool:
        """Whether the trial is to be resumed. An I/O error ends the search, since trials may share an open file."""
        if self.status is Status.FAILED:
            return find_io_error(self.reason) is not None
        return self.status is Status.RUNNING
