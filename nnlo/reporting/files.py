"""The output files of a run: their names, and writing them."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.reporting.plots.curves import draw_curves
from nnlo.reporting.plots.style import try_drawing
from nnlo.storage.io.atomic import WriteError, earlier_path, remove_if_possible, remove_stale_files, set_aside
from nnlo.storage.io.export import FORMATS
from nnlo.storage.io.files import check_writable, file_stem, time_stamp, write_history
from nnlo.storage.io.weights import WeightFiles, write_keras, write_weights
from nnlo.tensors.sharded import has_shards


@dataclass(frozen=True)
class OutputSelection:
    """What a run writes besides its history and the plot of its curves; `exports` are formats of the model."""

    weights: bool = True
    report: bool = False
    timeline: bool = False
    exports: tuple[str, ...] = ()
    samples: bool = False


class OutputFiles:
    """The files `<folder>/<model>_<trial>_...` of a run: history.json, curves.png, and those that are selected.

    Each is written atomically, so that one that exists is complete; those of callbacks may grow during the run.

    Args:
        trial_name: By default a time stamp. Raises OptionsError if it cannot be part of a file name.
        start: The file of weights from which the run starts, if any. A restart loads it again, so it is never renamed
            or deleted, only replaced by a result of this run.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str] = ".",
        model_name: str = "model",
        trial_name: str | None = None,
        overwrite: bool = False,
        wanted: OutputSelection | None = None,
        start: Path | None = None,
    ) -> None:
        self.folder = Path(folder)
        self.overwrite = overwrite
        self.selection = wanted or OutputSelection()
        self.is_unnamed = trial_name is None  # a time stamp stands for the name
        self.trial_name = time_stamp() if trial_name is None else str(trial_name)
        _check_trial_name(self.trial_name)
        self.stem = file_stem(model_name, self.trial_name)
        self.history = self.path_for("history.json")
        self.curves = self.path_for("curves.png")
        self.samples = self.path_for("samples.png")
        self.report = self.path_for("report.html")
        self.timeline = self.path_for("timeline.json")
        self.weights = WeightFiles(self.path_for("weights.safetensors"), self.path_for("weights.pt"))
        self.keras = self.path_for("model.keras")
        self.exports = {name: self.path_for(FORMATS[name].ending) for name in self.selection.exports}
        self._owners: dict[Path, object] = dict.fromkeys(self._own_paths(), self)
        self.written: tuple[Path, ...] = ()
        self._start = None if start is None else start.absolute()
        self._spared: set[Path] = set()  # files of an earlier run that `set_aside` has left under their names

    def _own_paths(self) -> list[Path]:
        """The files that the run itself writes, without those of callbacks."""
        weight_files = self.weights if self.selection.weights else ()
        paths = [self.history, *weight_files, self.curves, *self.exports.values()]
        paths += [self.report] if self.selection.report else []
        paths += [self.samples] if self.selection.samples else []
        return paths + ([self.timeline] if self.selection.timeline else [])

    @property
    def paths(self) -> tuple[Path, ...]:
        return tuple(self._owners)

    @property
    def prefix(self) -> str:
        """What the absolute paths of all files begin with."""
        return str((self.folder / self.stem).absolute())

    @property
    def existing_paths(self) -> list[Path]:
        """The files of this run that exist, including those of callbacks."""
        callbacks = [path for path, owner in self._owners.items() if owner is not self and path.exists()]
        return [*self.written, *(path for path in callbacks if path not in self._spared)]

    def path_for(self, ending: str) -> Path:
        """The path of the run's file with that ending, for example "metrics.csv"."""
        return self.folder / f"{self.stem}_{ending}"

    def reserve(self, owner: object, path: Path) -> None:
        """Reserve `path` for a callback, `owner`. Raises OptionsError if the run or another callback writes it."""
        if self._owners.setdefault(path, owner) is not owner:
            raise OptionsError(f"callbacks: {path} has a writer already, the run itself or another callback: drop one")

    def check(self, advice: str = "give another --trial-name") -> None:
        """Raises OptionsError if the files could not be written at the end of the run; leaves nothing behind."""
        check_writable(self.folder, self.paths, self.overwrite, f"--output {self.folder}", advice)

    def remove_unfinished(self, prefix: str) -> None:
        """Remove what a killed job of this run, whose `prefix` may have another time stamp, has begun to write."""
        paths = [Path(prefix + path.name.removeprefix(self.stem)) for path in (*self.paths, self.keras)]
        with suppress(OSError):
            remove_stale_files(Path(prefix).parent, paths)

    def is_start(self, path: Path) -> bool:
        """Whether the weights from which the run starts would be gone without the file at `path`."""
        if self._start is None:
            return False
        start = Path(os.path.realpath(self._start))
        path = Path(os.path.realpath(path))
        # A folder may be mounted twice. A hard link, on the other hand, does not need the other name of its file.
        with suppress(OSError):
            return path.name == start.name and path.parent.samefile(start.parent)
        return False

    def set_aside(self, paths: Iterable[Path]) -> list[Path]:
        """Rename the files of an earlier run, unless that takes away the start weights. Returns the new paths."""
        paths = [path for path in paths if path.exists()]
        self._spared.update(path for path in paths if self.is_start(path) or self.is_start(earlier_path(path)))
        return set_aside(path for path in paths if path not in self._spared)

    def remove_earlier(self, paths: Iterable[Path]) -> None:
        """Delete what `set_aside` has made of these files, in this job or another, now that the run has new ones."""
        for path in paths:
            self._spared.discard(path)
            if not self.is_start(earlier_path(path)):
                remove_if_possible(earlier_path(path))

    def finish(self) -> None:
        """After a run that has succeeded, delete the renamed files of earlier runs that it has replaced."""
        if self.overwrite:
            self.remove_earlier([path for path in self.paths if path.exists() and path not in self._spared])

    def write_selected_weights(self, module: nn.Module) -> None:
        """Write the weights, if they are selected and this rank has all. Raises DataError if that fails."""
        if self.selection.weights and not has_shards(module):
            self.write_weights(module)

    def writers(self, history: Mapping[str, Any]) -> list[Callable[[], object]]:
        """A function for each file made from the history, so that one failure need not prevent the others."""
        report = [partial(self.write_report, history)] if self.selection.report else []
        return [partial(self.write_history, history), partial(self.write_curves, history), *report]

    def write_failed_run(self, history: Mapping[str, Any]) -> tuple[Path, ...]:
        """Write the history of a run that failed, and the report if it is selected.

        The other files of an earlier run of the same name are renamed, except the start weights. If this run was
        resumed, they are its own.
        """
        if not history.get("restored"):
            replaced = (*self.written, self.history, self.report)
            if earlier := self.set_aside(path for path in self._own_paths() if path not in replaced):
                LOG.warning("the files of an earlier run are kept as %s", ", ".join(map(str, earlier)))
            if self.is_start(self.keras) and self.keras not in self.written:
                self._spared.add(self.keras)
            for path in sorted(self._spared):
                LOG.warning("%s is still from an earlier run: it stays, since a restart needs --weights", path)
        self.write_history(history)
        if self.selection.report:
            self.write_report(history)
        return self.written

    def mark_written(self, *paths: Path) -> None:
        """Record that these files were written."""
        self.written = tuple(dict.fromkeys((*self.written, *paths)))
        self._spared.difference_update(paths)

    def write_history(self, history: Mapping[str, Any]) -> Path:
        write_history(self.history, history)
        self.mark_written(self.history)
        return self.history

    def write_report(self, history: Mapping[str, Any]) -> None:
        from nnlo.reporting.report.page import write_report  # only reports need a template engine

        write_report(self.report, history)
        self.mark_written(self.report)

    def write_weights(self, module: nn.Module) -> WeightFiles:
        try:
            write_weights(self.weights, module)
        except WriteError as error:
            self.mark_written(*(path for path in self.weights if path not in error.paths))
            raise
        self.mark_written(*self.weights)
        if write_keras(self.keras, module):
            self.mark_written(self.keras)
        return self.weights

    def write_curves(self, history: Mapping[str, Any]) -> Path | None:
        """Write the plot of the curves; None if matplotlib is not installed, or if that fails, which is only logged."""
        if not try_drawing(self.curves, partial(draw_curves, history)):
            return None
        self.mark_written(self.curves)
        return self.curves


def _check_trial_name(trial_name: str) -> None:
    if not trial_name.strip() or "/" in trial_name or not trial_name.isprintable():
        raise OptionsError(f"--trial-name {trial_name!r} cannot be part of a file name: use letters, digits, - and _")
    if len(trial_name.encode()) > 150:
        raise OptionsError(f"--trial-name has {len(trial_name.encode())} bytes: at most 150 fit into a file name")
