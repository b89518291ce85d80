"""The weights of trials in the folder of a search."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from nnlo.errors import DataError, FileSystemError
from nnlo.io_errors import read_file
from nnlo.model.weight_files import read_weights_file
from nnlo.optimize.protocol import PackedWeights, write_packed_weights
from nnlo.optimize.trial import Trial
from nnlo.storage.io.atomic import TEMPORARY_PREFIX, atomic_write, remove_if_possible
from nnlo.storage.io.weights import WeightFiles
from nnlo.tensors.pt_files import choose_readable
from nnlo.text.redaction import equal_but_for_secrets


class StoredWeights:
    """The `files` with the weights of one trial, and the file `origin`, which says whose they are.

    The origin is removed first and written last, since a job may die or run out of disk space at any point.
    """

    def __init__(self, stem: Path) -> None:
        self.files = WeightFiles(stem.with_suffix(".safetensors"), stem.with_suffix(".pt"))
        self.origin = stem.with_suffix(".json")
        self.paths = (*self.files, self.files.keras, self.origin)

    def write(self, trial: Trial, weights: PackedWeights) -> None:
        """Write a message of `pack_weights`. Raises WriteError."""
        remove_if_possible(self.origin)
        write_packed_weights(self.files, weights)
        with atomic_write(self.origin) as scratch:
            scratch.write_text(json.dumps(_describe_origin(trial), indent=1) + "\n", encoding="utf-8")

    def copy_from(self, other: StoredWeights) -> None:
        """Raises WriteError."""
        remove_if_possible(self.origin)
        for source, target in zip(other.paths, self.paths, strict=True):
            if source.exists():
                with atomic_write(target) as scratch:
                    shutil.copyfile(source, scratch)
            else:
                remove_if_possible(target)

    def belongs_to(self, trial: Trial | None) -> bool:
        """Whether the files are complete, and from this trial in its present state."""
        try:
            stored = json.loads(read_file(self.origin))
            return trial is not None and equal_but_for_secrets(stored, _describe_origin(trial))
        except (OSError, ValueError):
            return False

    def read(self, trial: Trial) -> dict[str, Any] | None:
        """The `state_dict` in the files; None if they are damaged, or of another trial."""
        try:
            return read_weights_file(choose_readable(self.files.pt)) if self.belongs_to(trial) else None
        except FileSystemError:
            raise
        except DataError:
            return None

    def remove(self) -> None:
        for path in reversed(self.paths):
            remove_if_possible(path)


class FrontWeights:
    """The `folder` in which a search with several objectives keeps the weights of its Pareto front."""

    def __init__(self, search_folder: Path) -> None:
        self.folder = search_folder / "pareto"

    def of(self, trial: Trial) -> StoredWeights:
        return StoredWeights(self.folder / f"trial-{trial.number:04d}")

    def _list_stems(self) -> list[str]:
        """The names of the trials that have files here, also those that are set aside."""
        stems = {path.name.partition(".")[0] for path in self.folder.glob("trial-[0-9]*")}
        return sorted(stem for stem in stems if stem.removeprefix("trial-").isdigit())

    def list_files(self) -> list[Path]:
        """The paths that the weights of these trials may have."""
        return [path for stem in self._list_stems() for path in StoredWeights(self.folder / stem).paths]

    def keep_only(self, trials: Iterable[Trial]) -> None:
        """Remove the weights of all other trials, and the files that a killed job was writing."""
        kept = {self.of(trial).origin.stem for trial in trials}
        for stem in self._list_stems():
            if stem not in kept:
                StoredWeights(self.folder / stem).remove()
        for path in self.folder.glob(f"{TEMPORARY_PREFIX}*"):
            remove_if_possible(path)


def _describe_origin(trial: Trial) -> dict[str, Any]:
    """The description of the trial that the weights come from, as it reads back from JSON."""
    origin = {"trial": trial.number, "epochs": trial.epochs, "figure": trial.figure, "parameters": trial.parameters}
    others = {"other_values": trial.other_values} if trial.other_values else {}
    return dict(json.loads(json.dumps({**origin, **others})))
