"""Keeps the weights several times in each epoch, so that the trajectory of a training can be drawn."""

from __future__ import annotations

import re
import shutil
from collections.abc import Collection
from pathlib import Path
from typing import Any

from safetensors import SafetensorError

from nnlo.errors import DataError
from nnlo.logs import LOG
from nnlo.storage.io.atomic import atomic_write, catch_write_errors
from nnlo.storage.io.weights import copy_state_dict, save_safetensors
from nnlo.training.callbacks import Logs, OutputCallback

_NAME = re.compile(r"epoch_(\d+\.\d+)\.safetensors")


class SnapshotKeeper(OutputCallback):
    """Writes the weights to `<model>_<trial>_snapshots`: at the start, `per_epoch` times an epoch, and at the end.

    The job adds the sync points, at which rank 0 calls `keep`.
    """

    def __init__(self, per_epoch: int) -> None:
        self.per_epoch = per_epoch
        self._has_kept = False

    def check(self, measured: Collection[str]) -> None:
        self.folder = self.reserve_output("snapshots")

    def on_train_begin(self, logs: Logs) -> None:
        self._has_kept = False
        if not self.manager.restored:
            self.keep(0.0)

    def state_dict(self) -> dict[str, Any]:
        return {"folder": str(self.folder.absolute())}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take over the snapshots of the run that is resumed, if this one has another name."""
        for _, earlier in _find_snapshots(Path(state["folder"])):
            if not (self.folder / earlier.name).exists():
                with atomic_write(self.folder / earlier.name) as scratch:
                    shutil.copyfile(earlier, scratch)

    def keep(self, epoch: float) -> None:
        """Write the weights of `manager.model`. If that fails, as on a full disk, training goes on.

        The first call deletes what an earlier run has written from that epoch on, except the start weights.
        """
        path = self.folder / f"epoch_{epoch:09.4f}.safetensors"
        state = copy_state_dict(self.manager.model)
        try:
            with atomic_write(path) as scratch:
                save_safetensors(state, scratch)
            with catch_write_errors(self.folder):
                if not self._has_kept:
                    for stale_epoch, stale in _find_snapshots(self.folder):
                        if stale_epoch >= epoch and stale != path and not self.manager.files.is_start(stale):
                            stale.unlink()
            self._has_kept = True
        except (DataError, SafetensorError) as error:
            LOG.error("%s; training goes on, without the snapshot of epoch %.4g", error, epoch)


def _find_snapshots(folder: Path) -> list[tuple[float, Path]]:
    matches = ((_NAME.fullmatch(path.name), path) for path in folder.glob("epoch_*"))
    return sorted((float(match[1]), path) for match, path in matches if match)


def list_snapshots(folder: Path) -> list[tuple[float, Path]]:
    """The epochs and files of a run's snapshots, in their order. Raises DataError if there is none."""
    snapshots = _find_snapshots(folder)
    if not snapshots:
        raise DataError(f"--snapshots {folder} has none: name a folder MODEL_NAME_snapshots of --snapshots-per-epoch")
    return snapshots
