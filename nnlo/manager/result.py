"""The result of a finished training: the model for a test that follows, and a file for a script that is run again.

The last checkpoint is written before the training ends. What changes after it, as when a callback restores the best
weights, is kept with the final history in a further file in its folder.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from torch import nn

from nnlo.adapter import adapter_of
from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.errors import DataError
from nnlo.io_errors import is_file
from nnlo.logs import LOG
from nnlo.model.local_state import LocalState
from nnlo.storage.io.atomic import atomic_write
from nnlo.storage.serialize import read_tree, write_tree
from nnlo.tensors.flat import Layout
from nnlo.tensors.loading.hooks import ENTRIES_KEY, run_load_hooks
from nnlo.training.best_weights import find_saved_best, restore_best
from nnlo.training.history import History
from nnlo.validation.model import ValidationModel

RESULT_FILE = "result.safetensors"


@dataclass
class TrainedModel:
    """One rank's model after a training.

    Attributes:
        module: The model. Only rank 0's model is sure to have the final weights. If rank 0 has not trained, the
            other ranks have None: their steps may have set attributes that rank 0's model and a new model lack.
        is_set_by_callbacks: On rank 0, whether callbacks may have set something that other ranks lack.
    """

    module: nn.Module | None = None
    is_set_by_callbacks: bool = False


def watch_all_tensors(module: nn.Module, layout: Layout, watches: bool = True) -> LocalState:
    """Track changes to every tensor of the module from now on. Without `watches`, the result only loads changes."""
    return LocalState(module, replace(layout, parameters=(), buffers=(), counters=()), watches=watches)


def save_result(checkpoint: Path, changes: LocalState, history: History) -> None:
    """Add the changes since the last checkpoint, and the final history, to its folder; a failure is only logged."""
    try:
        with atomic_write(checkpoint / RESULT_FILE) as scratch:
            write_tree(scratch, {"changes": changes.state_dict(persistent_only=True), "history": history})
    except DataError as error:
        LOG.error("%s", error)


def load_result(restored: RestoredCheckpoint, module: nn.Module, layout: Layout, takes_best: bool = False) -> History:
    """Give the module the weights with which a training has ended; returns its history. Raises DataError.

    An unfinished training gives its latest weights or, with `takes_best`, the best ones if it has kept those.
    """
    weights = dict(restored.master.weights)
    if restored.master.average is not None:
        weights["vector"] = restored.master.average
    ValidationModel(module, layout).load_state_dict(weights)
    adapter_of(module).enforce_constraints()
    local_state = watch_all_tensors(module, layout, watches=False)
    changes = restored.read_local_state()
    local_state.restore(changes, trains_on=False)
    local_state.check_removed()
    saved_names = LocalState(module, layout, watches=False).list_saved(changes)
    if (takes_best or restored.is_over) and (best := find_saved_best(restored.record.callbacks)):
        restore_best(best, module, restored.history, saved_names)
    else:
        run_load_hooks(module, changes.get(ENTRIES_KEY), saved_names)
    path = restored.checkpoint.folder / RESULT_FILE
    if not is_file(path):
        ending = {"outcome": restored.record.outcome, "stop_reason": restored.record.stop_reason or None}
        return {**restored.history, "seconds": restored.master.seconds, **ending}
    result = read_tree(path)
    local_state.load_state_dict(result["changes"])
    if result["changes"]:
        run_load_hooks(module, kept=saved_names)
    history: History = result["history"]
    return history
