"""The output folder of an experiment: its description, the result of each run, the table and the plots."""

from __future__ import annotations

import datetime
import itertools
import json
import os
import re
import shutil
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

import networkx as nx

from nnlo.data.lists import summarize_files
from nnlo.data.prepare import ready
from nnlo.errors import DataError, OptionsError
from nnlo.experiments.experiment import ALONE, Experiment
from nnlo.experiments.file_names import file_stems, slug, truncate
from nnlo.experiments.mapping import MAPS_FILE, draw_survey
from nnlo.experiments.minima import draw_minima
from nnlo.experiments.planner import RunData
from nnlo.experiments.plots.figures import draw_all, draw_graph
from nnlo.experiments.results import WEIGHTS_FILE, RunResult, UpdateLog, read_result
from nnlo.experiments.reuse.earlier_runs import (
    DATA_STAMPS,
    DESCRIPTION,
    INPUTS,
    LATER_SCRIPTS,
    MODULES,
    VERSIONS,
    EarlierResult,
    EarlierRuns,
    StoredFolder,
)
from nnlo.experiments.reuse.user_modules import (
    SCRIPT,
    SCRIPT_PREFIX,
    ModuleHashes,
    hash_file,
    hash_user_modules,
    select_scripts,
)
from nnlo.experiments.runs import RunSpec
from nnlo.experiments.summary import format_csv, format_means_csv
from nnlo.lidar import LidarOptions, Survey
from nnlo.model import load_model
from nnlo.model.user_code import FILE_MODULE_PREFIX
from nnlo.reporting.plots.style import try_drawing
from nnlo.storage.io.atomic import atomic_write
from nnlo.text.redaction import redact
from nnlo.text.yaml_reader import format_yaml
from nnlo.topology.mixing import Mixing
from nnlo.training.config.core import ModelArguments
from nnlo.version import __version__

DATE_GLOB = "[0-9]" * 4 + "-[0-9][0-9]" * 2
UPDATE_LOG_FILE = "runs/{}.safetensors"
WEIGHTS_SUFFIXES = (".safetensors", ".pt", ".keras")
#: The options that name lists of files, and all that name files to read.
FILE_LIST_OPTIONS = ("train_data", "val_data", "test_data")
INPUT_OPTIONS = ("model", "weights", "graph_file", *FILE_LIST_OPTIONS)


def fingerprint_inputs(runs: Sequence[RunSpec], lidar: LidarOptions | None = None) -> dict[str, str]:
    """Fingerprint the inputs: a hash for each file that the runs name, and the ready-made data sets that they use."""
    hashes = {}
    for name, option in _name_inputs(runs, lidar).items():
        with suppress(DataError, OSError):  # a ready-made model, or missing files, which their run reports
            if option == "data":
                hashes[name] = "ready-made"
            elif option in FILE_LIST_OPTIONS:
                hashes[name] = summarize_files(name, name)
            else:
                hashes[name] = hash_file(name)
    return hashes


def _name_inputs(runs: Sequence[RunSpec], lidar: LidarOptions | None) -> dict[str, str]:
    """The paths and the ready-made data sets that the runs use, each with the option that stands for it."""
    options = [(name, run.options.get(name)) for run in runs for name in INPUT_OPTIONS]
    if lidar:
        options += [("lidar", path) for path in (lidar.plan, *lidar.waypoint_files)]
    else:
        options += [("data", _ready_made_data_set(run.options)) for run in runs]
    return {str(value): name for name, value in options if value is not None}


def _ready_made_data_set(options: Mapping[str, Any]) -> str | None:
    """The ready-made data set that a run trains on; None if it names files."""
    if options.get("train_data") is not None or options.get("data") is not None:
        return options.get("data")
    return ready(load_model(options.get("model", ModelArguments.model)).data_sets)


def name_node_results(run: RunSpec, run_name: str, is_solo: bool) -> str:
    """How the names of the files of a run's `results` begin, with {} for the run's file name."""
    if run_name == ALONE and is_solo:
        return "solo"
    file = (run.settings.results or {}).get("file")
    return slug(file) if file else "{}"


class ExperimentFiles:
    """The output folder of an experiment: `path` is `<folder>/<date>_<name>`, perhaps with the time after the date.

    If the experiment was begun before with the same model, data, code and version of nnlo, perhaps with fewer runs, its
    latest folder is used again, whatever the date. A number is appended if a different experiment of that name was
    begun today.

    Args:
        today: The date for a new folder.
        data: The data of each run, by name.
        selected: The names of the runs that the command is to train; None for all.

    Attributes:
        stamps: The state of each run's data when the command began, by name.
        earlier: Compares the experiment with the earlier folders of its name.
        copied: The results that `create` copies from other folders, by the names of the runs.
        is_repeated: Whether the folder was there with this very description.
        unverified_code: The user's files of which the folder kept no hash when its runs were trained.
    """

    def __init__(
        self,
        experiment: Experiment,
        today: datetime.date | None = None,
        data: Mapping[str, RunData] = MappingProxyType({}),
        selected: Collection[str] | None = None,
    ) -> None:
        self._data = data
        self._experiment = experiment
        self._description = redact(experiment.recorded())
        self.title = experiment.options.name or "experiment"
        self._stems = file_stems(run.name for run in experiment.all_runs)
        self._inputs = fingerprint_inputs(experiment.all_runs, experiment.lidar)
        self.stamps = {name: own.stamp(experiment.options.folder) for name, own in data.items()}
        name = truncate(re.sub(r"[^\w.=+-]+", "_", self.title))
        paths = sorted(experiment.options.folder.glob(f"{DATE_GLOB}_*{name}*"), key=_order_of_age, reverse=True)
        recorded_name = self._description["experiment"].get("name")
        folders = [folder for folder in map(StoredFolder, paths) if folder.belongs_to(recorded_name)]
        imported = self._select_modules(hash_user_modules())
        self.earlier = EarlierRuns(
            experiment, folders, self._inputs, lambda run: _name_inputs([run], experiment.lidar), imported, self.stamps
        )

        same = self.earlier.find_same_folder(self._stems if selected is None else selected)
        continued = same or self.earlier.find_smaller_folder(self._find_result_path)
        self.path = continued.path if continued else self._choose_new_path(name, today)
        self.copied = {} if same else self.earlier.find_reusable(self._list_new_runs(continued), continued)

        self.is_repeated = same is not None
        self.unverified_code = continued.list_unverified(imported) if continued else []

        sources = [continued] if continued else []
        sources += dict.fromkeys(earlier.folder for earlier in self.copied.values())
        self._modules = {name: module for source in sources for name, module in source.modules.items()}
        self._modules |= imported
        # The hash of a script that came later does not vouch for the runs that were there already.
        self._first_scripts = continued.first_scripts if continued else select_scripts(imported)

    def list_runs_with_changed_data(self) -> list[str]:
        """The names of the runs whose data files have changed since the command began."""
        folder = self._experiment.options.folder
        return [name for name, data in self._data.items() if data.stamp(folder) != self.stamps[name]]

    def _choose_new_path(self, name: str, today: datetime.date | None) -> Path:
        options = self._experiment.options
        day = (today or datetime.date.today()).isoformat()
        if options.time_in_name:
            day += datetime.datetime.now().strftime("_%H-%M")
        suffixes = itertools.chain([""], (f"_{number}" for number in itertools.count(2)))
        paths = (options.folder / f"{day}_{name}{suffix}" for suffix in suffixes)
        return next(path for path in paths if not (os.path.exists(path / DESCRIPTION) or any(path.glob("runs/*"))))

    def _list_new_runs(self, continued: StoredFolder | None) -> list[RunSpec]:
        """The runs that are new to the folder. Any other run lacks its result because it is to be trained."""
        known = set()
        if continued:
            known = {run["name"] for run in continued.description["runs"]}
            known |= {result.name for result in continued.results.values()}
        return [run for run in self._experiment.all_runs if run.name not in known]

    def _select_modules(self, modules: ModuleHashes) -> dict[str, Mapping[str, str]]:
        """The modules as the folder records them: with paths that stay right if the project is moved.

        A model file is left out, since only its own runs depend on it, unless an option names a function in it.
        """
        runs = self._experiment.all_runs
        models = {os.path.realpath(model) for model in {run.options.get("model", "") for run in runs}}
        options = str([run.options for run in runs])
        folder = self._experiment.options.folder.resolve()
        selected: dict[str, Mapping[str, str]] = {}
        for name, module in modules.items():
            file = module["file"]
            is_model = name.startswith(FILE_MODULE_PREFIX) and file in models
            if not is_model or f"{Path(file).name}:" in options:
                path = os.path.relpath(file, folder)
                selected[SCRIPT_PREFIX + path if name == SCRIPT else name] = {**module, "file": path}
        return selected

    def _write_inputs(self) -> None:
        # Another command may train other runs of this folder at the same time.
        self._modules |= StoredFolder(self.path).modules
        inputs: dict[str, Any] = {**self._inputs, MODULES: self._modules}
        inputs[DATA_STAMPS] = {name: stamp.digest for name, stamp in self.stamps.items()}
        if later_scripts := select_scripts(self._modules) - self._first_scripts:
            inputs[LATER_SCRIPTS] = sorted(later_scripts)
        self._write(INPUTS, json.dumps(inputs, indent=1) + "\n")

    def _copy_result(self, run: RunSpec, earlier: EarlierResult) -> None:
        """Copy a result with its further files, under the name that the run has now."""
        is_solo = run in self._experiment.baselines
        names = [MAPS_FILE, UPDATE_LOG_FILE, *(WEIGHTS_FILE + suffix for suffix in WEIGHTS_SUFFIXES)]
        pairs = [(name, name) for name in names]
        if run.settings.results is not None:
            old, new = (name_node_results(run, name, is_solo) for name in (earlier.result.name, run.name))
            pairs += [(old + ending, new + ending) for ending in ("_results.pt", "_models.pt")]
        for old, new in pairs:
            if (source := earlier.folder.path / old.format(earlier.path.stem)).exists():
                with atomic_write(self.path / new.format(self._stems[run.name])) as scratch:
                    shutil.copyfile(source, scratch)
        result = replace(earlier.result, name=run.name, options=redact(run.recorded()))
        result.write(self._find_result_path(self.path, run))

    def create(self, versions: Mapping[str, object], graphs: Mapping[str, Mixing]) -> None:
        """Create the folder, and write the description, versions, copied results and graphs. Raises OptionsError."""
        try:
            (self.path / "runs").mkdir(parents=True, exist_ok=True)
            self._write(DESCRIPTION, format_yaml(self._description))
            self._write(VERSIONS, json.dumps({**versions, "nnlo": __version__}, indent=1) + "\n")
            self._write_inputs()
            for run in self._experiment.all_runs:
                if run.name in self.copied:
                    self._copy_result(run, self.copied[run.name])
            for name, stem in file_stems(graphs).items():
                self._write_graph(name, stem, graphs[name])
        except (OSError, DataError) as error:
            raise OptionsError(f"{self.path}: cannot be written: {error}: name another 'folder'") from None

    def _write(self, name: str, text: str) -> None:
        with atomic_write(self.path / name) as scratch:
            scratch.write_text(text, encoding="utf-8")

    def _find_result_path(self, folder: Path, run: RunSpec) -> Path:
        """The file of the run's result: the one without a hash in its name, if the folder has that for this run."""
        unhashed = folder / "runs" / run.file_name
        path = unhashed.with_name(f"{self._stems[run.name]}.json")
        if path != unhashed and os.path.exists(unhashed) and read_result(unhashed).name == run.name:
            return unhashed
        return path

    def load_result(self, run: RunSpec) -> RunResult | None:
        """The result of the run; None if it is not complete."""
        path = self._find_result_path(self.path, run)
        if not path.exists():
            return None
        result = read_result(path)
        return result if result.is_complete else None

    def save_result(self, run: RunSpec, result: RunResult, update_log: UpdateLog | None) -> None:
        """Write the result of the run, and before that its further files and its log of updates."""
        path = self._find_result_path(self.path, run)
        imported = self._select_modules(result.modules)
        if not imported.keys() <= self._modules.keys():
            self._modules = imported | self._modules  # a file may have been edited since it was imported
            self._write_inputs()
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


def _order_of_age(path: Path) -> list[str]:
    """A key that sorts folders by their dates and numbers, with _10 after _9."""
    return [part.zfill(9) if part.isdigit() else part for part in re.split(r"(\d+)", path.name)]
