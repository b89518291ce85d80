"""The output folder of an experiment: its description, the result of each run, the table and the plots."""

from __future__ import annotations

import datetime
import itertools
import json
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Any

import networkx as nx
import yaml

from nnlo.data.lists import summarize_files
from nnlo.data.prepare import ready
from nnlo.errors import DataError, OptionsError
from nnlo.experiments.batches import UpdateLog
from nnlo.experiments.experiment import Experiment
from nnlo.experiments.file_names import file_stems, truncate
from nnlo.experiments.mapping import MAPS_FILE, draw_survey
from nnlo.experiments.minima import draw_minima
from nnlo.experiments.plots.figures import draw_all, draw_graph
from nnlo.experiments.results import RunResult, read_result
from nnlo.experiments.runs import RunSpec
from nnlo.experiments.summary import format_csv, format_means_csv
from nnlo.lidar import LidarOptions, Survey
from nnlo.model import load_model
from nnlo.reporting.plots.style import try_drawing
from nnlo.storage.io.atomic import atomic_write
from nnlo.text.redaction import equal_but_for_secrets, redact
from nnlo.text.yaml_reader import format_yaml
from nnlo.topology.mixing import Mixing
from nnlo.training.checkpoint_contents import GROWING_BUFFER
from nnlo.training.config.core import ModelArguments
from nnlo.version import __version__

DATE_GLOB = "[0-9]" * 4 + "-[0-9][0-9]" * 2
INPUTS = "inputs.json"
VERSIONS = "versions.json"
#: Its optional key for the version of nnlo that began the folder. Releases up to 0.9.0 did not write it.
_FIRST_VERSION = "first_nnlo"
#: The options that name lists of files, and all that name files to read.
FILE_LIST_OPTIONS = ("train_data", "val_data", "test_data")
INPUT_OPTIONS = ("model", "weights", "graph_file", *FILE_LIST_OPTIONS)


def fingerprint_inputs(runs: Sequence[RunSpec], lidar: LidarOptions | None = None) -> dict[str, str]:
    """Fingerprint the inputs: a hash for each file that the runs name, and the ready-made data sets that they use."""
    options = [(name, run.options.get(name)) for run in runs for name in INPUT_OPTIONS]
    options += [("lidar", path) for path in (lidar.plan, *lidar.waypoint_files)] if lidar else []
    option_of_path = {str(path): name for name, path in options if path is not None}
    data_sets = {_ready_made_data_set(run.options) for run in runs if not lidar} - {None}
    hashes = {}
    for path, name in option_of_path.items():
        with suppress(DataError, OSError):  # a ready-made model, or missing files, which their run reports
            if name in FILE_LIST_OPTIONS:
                hashes[path] = summarize_files(path, path)
            else:
                hashes[path] = blake2b(Path(path).read_bytes(), digest_size=8).hexdigest()
    return {**hashes, **dict.fromkeys(map(str, data_sets), "ready-made")}


def _ready_made_data_set(options: Mapping[str, Any]) -> str | None:
    """The ready-made data set that a run trains on; None if it names files."""
    if options.get("train_data") is not None or options.get("data") is not None:
        return options.get("data")
    return ready(load_model(options.get("model", ModelArguments.model)).data_sets)


def _as_released(description: dict[str, Any]) -> dict[str, Any]:
    """The description that releases stored for a file of nn_distributed_training, of which they read less."""

    def without(settings: Any, *names: str) -> Any:
        if not isinstance(settings, dict):
            return settings
        return {name: value for name, value in settings.items() if name not in names}

    own = description["experiment"]
    if not own.get("time_in_name"):
        return description
    return {
        "experiment": {**without(own, "time_in_name"), "solo": without(own["solo"], "val_batch")},
        "runs": [without(run, "data", "val_batch", "results") for run in description["runs"]],
    }


class ExperimentFiles:
    """The output folder of an experiment: `path` is `<folder>/<date>_<name>`, perhaps with the time after the date.

    If the same experiment was begun before with the same model and data, its latest folder is used again, whatever the
    date. A number is appended if a different experiment of that name was begun today.
    """

    def __init__(self, experiment: Experiment, today: datetime.date | None = None) -> None:
        self._experiment = experiment
        self._description = redact(experiment.recorded())
        self.title = experiment.options.name or "experiment"
        folder = experiment.options.folder
        name = truncate(re.sub(r"[^\w.=+-]+", "_", self.title))
        self._stems = file_stems(run.name for run in experiment.all_runs)
        self._inputs = fingerprint_inputs(experiment.runs, experiment.lidar)
        earlier = [path for path in folder.glob(f"{DATE_GLOB}_*{name}*") if self._is_same_experiment(path)]
        day = (today or datetime.date.today()).isoformat()
        if experiment.options.time_in_name:
            day += datetime.datetime.now().strftime("_%H-%M")
        suffixes = itertools.chain([""], (f"_{number}" for number in itertools.count(2)))
        paths = (folder / f"{day}_{name}{suffix}" for suffix in suffixes)
        self.path = max(earlier) if earlier else next(path for path in paths if self._read_description(path) is None)
        versions = self._read_versions() if earlier else {_FIRST_VERSION: __version__, GROWING_BUFFER: True}
        #: The version of nnlo that began the folder; empty if that was 0.9.0 or earlier.
        self.first_version = str(versions.get(_FIRST_VERSION, ""))
        #: The `Job.grows_buffer` of the folder's runs.
        self.grows_buffer = GROWING_BUFFER in versions

    def _read_versions(self) -> dict[str, Any]:
        try:
            return dict(json.loads((self.path / VERSIONS).read_text(encoding="utf-8")))
        except (OSError, TypeError, ValueError):
            return {}

    def _is_same_experiment(self, path: Path) -> bool:
        """Whether `path` is the folder of this experiment, with the same models and data."""
        try:
            inputs = json.loads((path / INPUTS).read_text(encoding="utf-8"))
        except (OSError, ValueError):
            return False
        descriptions = (self._description, _as_released(self._description))
        stored = self._read_description(path)
        return inputs == self._inputs and any(equal_but_for_secrets(stored, one) for one in descriptions)

    def _read_description(self, path: Path) -> Any:
        """The description of the experiment whose folder `path` is; None if there is none that can be read."""
        try:
            return yaml.safe_load((path / "experiment.yaml").read_text(encoding="utf-8"))
        except (OSError, yaml.YAMLError, UnicodeDecodeError):
            return None

    def create(self, versions: Mapping[str, object], graphs: Mapping[str, Mixing]) -> None:
        """Create the folder, and write the description, versions and graphs. Raises OptionsError if that fails."""
        if self.first_version:
            versions = {**versions, _FIRST_VERSION: self.first_version}
        if self.grows_buffer:
            versions = {**versions, GROWING_BUFFER: True}
        try:
            (self.path / "runs").mkdir(parents=True, exist_ok=True)
            self._write("experiment.yaml", format_yaml(self._description))
            self._write(VERSIONS, json.dumps(dict(versions), indent=1) + "\n")
            self._write(INPUTS, json.dumps(self._inputs, indent=1) + "\n")
            for name, stem in file_stems(graphs).items():
                self._write_graph(name, stem, graphs[name])
        except (OSError, DataError) as error:
            raise OptionsError(f"{self.path}: cannot be written: {error}: name another 'folder'") from None

    def _write(self, name: str, text: str) -> None:
        with atomic_write(self.path / name) as scratch:
            scratch.write_text(text, encoding="utf-8")

    def _result_path(self, run: RunSpec) -> Path:
        """The file of the run's result: the one without a hash in its name, if the folder has that for this run."""
        unhashed = self.path / "runs" / run.file_name
        path = unhashed.with_name(f"{self._stems[run.name]}.json")
        if path != unhashed and os.path.exists(unhashed) and read_result(unhashed).name == run.name:
            return unhashed
        return path

    def load_result(self, run: RunSpec) -> RunResult | None:
        """The result of the run; None if it is not complete."""
        path = self._result_path(run)
        if not path.exists():
            return None
        result = read_result(path)
        return result if result.is_complete else None

    def save_result(self, run: RunSpec, result: RunResult, update_log: UpdateLog | None) -> None:
        """Write the result of the run, and before that its further files and its log of updates."""
        path = self._result_path(run)
        for name, content in result.files.items():
            with atomic_write(self.path / name.format(self._stems[run.name])) as scratch:
                scratch.write_bytes(content)
        if update_log is not None:
            update_log.write(path.with_suffix(".safetensors"))
        result.write(path)

    def _write_graph(self, name: str, stem: str, mixing: Mixing) -> None:
        """Write the edges of a graph, and a plot of it if matplotlib is installed."""
        edges = sorted({(min(i, j), max(i, j)) for i in range(mixing.nodes) for j in mixing.in_neighbours(i)})
        self._write(f"graph_{stem}.txt", "".join(f"{i} {j}\n" for i, j in edges))
        graph = nx.empty_graph(mixing.nodes)
        graph.add_edges_from(edges)
        draw = partial(draw_graph, title=f"{self.title}: {name}", graph=graph, gap=mixing.spectral_gap)
        try_drawing(self.path / f"graph_{stem}.png", draw)

    def write_summary(self, results: Sequence[RunResult], survey: Survey | None = None) -> list[Path]:
        """Write the table and the plots, with those of a `survey`; returns their paths."""
        options = self._experiment.options
        self._write("summary.csv", format_csv(results, options.show))
        self._write("means.csv", format_means_csv(results, options.show))
        separate = options.figures == "separate"
        plots = draw_all(self.path / "figures", self.title, results, separate, options.show)
        if survey is not None:
            maps = {result.name: self.path / MAPS_FILE.format(self._stems[result.name]) for result in results}
            plots += draw_survey(self.path / "figures", self.title, survey, results, maps)
        tables = [self.path / "summary.csv", self.path / "means.csv"]
        return [*tables, *plots, *draw_minima(self.path / "figures", self.title, results)]
