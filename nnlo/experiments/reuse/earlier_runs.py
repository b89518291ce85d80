"""Decides which earlier results an experiment can use, and says why the others are out of date.

The rule: a result is reused if its folder shows that its options, code, data and version of nnlo are the same. In
doubt, the run is trained again, unless the experiment is identical. If the doubt is about data, the experiment must be
unfinished too: an interrupted one has to go on, but a finished one is started again because something has changed.

A folder is continued as long as all that it holds still belongs to the experiment. Any other change leads to a new
folder, which gets copies of the results that the change does not concern. So no result is ever replaced.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import cache, cached_property
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from nnlo.data.stamps import DataStamp
from nnlo.errors import DataError, OptionsError
from nnlo.experiments.comparing import unswept_name
from nnlo.experiments.experiment import Experiment
from nnlo.experiments.results import RunResult, read_result
from nnlo.experiments.reuse.user_modules import ModuleHashes, find_changed_files, select_scripts
from nnlo.experiments.runs import RunSpec
from nnlo.model import load_model
from nnlo.runtime.status import read_json
from nnlo.storage.io.strict_json import to_json_value
from nnlo.text.redaction import equal_but_for_secrets, redact
from nnlo.training.config.core import ModelArguments, TrainingArguments
from nnlo.version import __version__

#: The settings under `experiment` that no single run's result depends on. `solo` is in the options of its runs.
_PRESENTATION = ("name", "time_in_name", "show", "figures", "writeout", "solo")
DESCRIPTION = "experiment.yaml"
INPUTS = "inputs.json"
#: The key in INPUTS for the user's modules.
MODULES = "python modules"
#: The optional key in INPUTS for the scripts of `MODULES` that started the experiment after its folder was made.
LATER_SCRIPTS = "later scripts"
#: The key in INPUTS for the `DataStamp.digest` of each run, by name.
DATA_STAMPS = "data files"
VERSIONS = "versions.json"


class EarlierResult(NamedTuple):
    """A result, with its folder and its file."""

    folder: StoredFolder
    path: Path
    result: RunResult


class EarlierRuns:
    """Compares an experiment with the folders that earlier commands have written under its name.

    Args:
        folders: The folders, the latest first.
        inputs: The hashes of the experiment's models and data.
        name_inputs: Gives the keys of `inputs` that a run depends on.
        imported: The user's modules that this process has imported, as a folder records them.
        stamps: The state of each run's data, by name.
    """

    def __init__(
        self,
        experiment: Experiment,
        folders: Sequence[StoredFolder],
        inputs: Mapping[str, str],
        name_inputs: Callable[[RunSpec], Collection[str]],
        imported: ModuleHashes,
        stamps: Mapping[str, DataStamp],
    ) -> None:
        self._description = redact(experiment.recorded())
        self._runs = {run.name: run for run in experiment.all_runs}
        self._options = {run.name: _as_stored(run) for run in experiment.all_runs}
        self._folders = folders
        self._inputs = inputs
        self._name_inputs = name_inputs
        self._imported = imported
        self._stamps = stamps
        self._find_default_seed = cache(_find_default_seed)
        self._index_results = cache(_index_results)
        self._find_changes = cache(self._list_changes)

    def find_same_folder(self, selected: Collection[str]) -> StoredFolder | None:
        """The latest folder of this very experiment, with the same models, data and code.

        None if that folder has results on data that nnlo cannot see, and has trained all of the `selected` runs.
        """
        for folder in filter(self._has_same_inputs, self._folders):
            if equal_but_for_secrets(folder.description, self._description):
                results = folder.results.values()
                is_finished = {result.name for result in results}.issuperset(selected)
                knows_data = all(self._knows_data(folder, one.name, one.name) for one in results if one.is_complete)
                return folder if knows_data or not is_finished else None
        return None

    def find_smaller_folder(self, result_path: Callable[[Path, RunSpec], Path]) -> StoredFolder | None:
        """The latest folder to which the experiment only adds runs; `result_path` gives a run's file in a folder."""
        for folder in filter(self._has_same_inputs, self._folders):
            if (
                self._knows_code(folder)
                and equal_but_for_secrets(folder.description["experiment"], self._description["experiment"])
                and all(map(self._has_run, folder.description["runs"]))
                and all(self._knows_data(folder, run["name"], run["name"]) for run in folder.description["runs"])
                and all(
                    self._has_run(result.options) and path == result_path(folder.path, self._runs[result.name])
                    for path, result in folder.results.items()
                )
            ):
                return folder
        return None

    def _has_same_inputs(self, folder: StoredFolder) -> bool:
        digests = {name: stamp.digest for name, stamp in self._stamps.items()}
        has_same_files = folder.inputs.items() <= self._inputs.items() and folder.data_stamps.items() <= digests.items()
        return folder.has_this_version and has_same_files and not folder.changed_code

    def _knows_data(self, folder: StoredFolder, stored_name: str, name: str) -> bool:
        """Whether the folder shows that its run `stored_name` had the data that the run `name` has now."""
        stamp = self._stamps.get(name)
        return stamp is not None and stamp.is_complete and stamp.digest == folder.data_stamps.get(stored_name)

    def _knows_code(self, folder: StoredFolder) -> bool:
        """Whether the folder's hashes would show a change of the code that runs now."""
        return folder.first_scripts == select_scripts(self._imported)

    def _has_run(self, options: Mapping[str, Any]) -> bool:
        """Whether the experiment has a run with these recorded options, among which is the name."""
        return equal_but_for_secrets(self._options.get(options.get("name", "")), to_json_value(options))

    def find_reusable(self, runs: Sequence[RunSpec], continued: StoredFolder | None) -> dict[str, EarlierResult]:
        """Find complete results for the runs in other folders than the `continued` one; returns them by run name."""
        found: dict[str, EarlierResult] = {}
        for folder in self._folders:
            missing = [run for run in runs if run.name not in found]
            if missing and folder is not continued and self._knows_code(folder) and not self._find_changes(folder):
                matches = self._match([run for run in missing if not self._find_changed_inputs(folder, run)], folder)
                for name, earlier in matches.items():
                    if self._knows_data(folder, earlier.result.name, name):
                        found[name] = earlier
        return found

    def _list_changes(self, folder: StoredFolder) -> list[str]:
        """The changes that concern all runs of the folder."""
        if not folder.has_this_version:
            return ["the version of nnlo"]
        stored = _without(folder.description["experiment"], *_PRESENTATION)
        settings = _find_differences(stored, _without(self._description["experiment"], *_PRESENTATION))
        return [*settings, *folder.changed_code]

    def _match(self, runs: Sequence[RunSpec], folder: StoredFolder) -> dict[str, EarlierResult]:
        """Give the runs the folder's complete results with their options and names, apart from what sweeps add."""
        by_name = {}
        others: dict[str, list[EarlierResult]] = {}
        for path, result in folder.results.items() if runs else ():
            if not result.is_complete:
                continue
            if self._has_run(result.options):
                by_name[result.name] = EarlierResult(folder, path, result)
            else:
                others.setdefault(_identify(result.options), []).append(EarlierResult(folder, path, result))
        found = {}
        for run in runs:
            if run.name in by_name:
                found[run.name] = by_name[run.name]
            elif candidates := next(filter(None, map(others.get, self._list_identities(run))), None):
                found[run.name] = candidates.pop(0)
        return found

    def _list_identities(self, run: RunSpec) -> list[str]:
        """The spellings of the run's options: the default seed may be written out, as in a sweep, or not."""
        options = _unswept(self._options[run.name])
        default = TrainingArguments.seed
        model = run.options.get("model", ModelArguments.model)
        if options.get("seed", default) != default or self._find_default_seed(model) != default:
            return [_identify(options)]
        return [_identify({**options, "seed": default}), _identify(_without(options, "seed"))]

    def explain(self, run: RunSpec) -> str | None:
        """Why the run's latest earlier result cannot be used; None if there is none."""
        for folder in self._folders:
            results = self._index_results(folder)
            if result := results.get(run.name) or results.get(_identify(self._options[run.name])):
                break
        else:
            return None
        options = _find_differences(_without(result.options, "name"), _without(self._options[run.name], "name"))
        inputs = [name for name in self._find_changed_inputs(folder, run) if name in folder.inputs or not options]
        changes = [*options, *inputs, *self._find_changes(folder)]
        if changes:
            names = list(dict.fromkeys(changes))
            return f"{', '.join(names)} {'has' if len(names) == 1 else 'have'} changed since {folder.path}"
        if not result.is_complete:
            return f"the last attempt has {result.outcome.partition(':')[0]}"
        if not self._knows_code(folder):
            return f"{folder.path} has no hashes to show that your code is the same"
        if not self._stamps[run.name].is_complete:
            return "nnlo cannot tell whether the data that your code supplies are the same"
        if not self._knows_data(folder, result.name, run.name):
            return f"the path, size or time of a data file has changed since {folder.path}"
        return None

    def _find_changed_inputs(self, folder: StoredFolder, run: RunSpec) -> list[str]:
        return [name for name in self._name_inputs(run) if folder.inputs.get(name) != self._inputs.get(name)]


def _as_stored(run: RunSpec) -> dict[str, Any]:
    """The run's options as they come back from the file of its result."""
    return dict(json.loads(json.dumps(to_json_value(redact(run.recorded())))))


def _unswept(options: Mapping[str, Any]) -> dict[str, Any]:
    return {**options, "name": unswept_name(options)}


def _identify(options: Mapping[str, Any]) -> str:
    """A text that is the same for runs that differ at most in which of their options are swept."""
    return json.dumps(_unswept(options), sort_keys=True)


def _index_results(folder: StoredFolder) -> dict[str, RunResult]:
    """The folder's results, both by their names and by what `_identify` makes of their options."""
    return {key: result for result in folder.results.values() for key in (result.name, _identify(result.options))}


def _find_default_seed(model: str) -> Any:
    """The seed of the model's runs that name none; None if the model cannot be loaded, which its runs report."""
    try:
        return load_model(model).defaults.get("seed", TrainingArguments.seed)
    except OptionsError:
        return None


def _find_differences(first: Mapping[str, Any], second: Mapping[str, Any]) -> list[str]:
    return [name for name in {**first, **second} if not equal_but_for_secrets(first.get(name), second.get(name))]


def _without(settings: Any, *names: str) -> Any:
    if not isinstance(settings, Mapping):
        return settings
    return {name: value for name, value in settings.items() if name not in names}


class StoredFolder:
    """Reads the folder of an experiment as an earlier command has left it. A missing or damaged file counts as empty.

    Attributes:
        description: The resolved experiment; None if there is none.
        inputs: The hashes of the model and data.
        data_stamps: The state of each run's data files.
        modules: The hashes of the user's code.
        first_scripts: The key in `modules` of the script that began the folder; empty if no script of the user did.
        has_this_version: Whether this version of nnlo has written the folder.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.inputs = read_json(path / INPUTS)
        self.data_stamps: dict[str, str] = self.inputs.pop(DATA_STAMPS, {})
        self.modules: ModuleHashes = self.inputs.pop(MODULES, {})
        self.first_scripts = select_scripts(self.modules).difference(self.inputs.pop(LATER_SCRIPTS, ()))
        self.has_this_version = read_json(path / VERSIONS).get("nnlo") == __version__

    @cached_property
    def description(self) -> Any:
        try:
            return yaml.safe_load((self.path / DESCRIPTION).read_text(encoding="utf-8"))
        except (OSError, yaml.YAMLError, UnicodeDecodeError):
            return None

    def belongs_to(self, name: str | None) -> bool:
        """Whether this is the folder of an experiment of that name, with a description and inputs."""
        try:
            has_runs = all("name" in run for run in self.description["runs"])
            return has_runs and self.description["experiment"]["name"] == name and (self.path / INPUTS).is_file()
        except (KeyError, TypeError):
            return False

    @cached_property
    def results(self) -> dict[Path, RunResult]:
        """The results that can be read, by their files."""
        results = {}
        for path in sorted((self.path / "runs").glob("*.json")):
            with suppress(DataError):
                results[path] = read_result(path)
        return results

    @cached_property
    def changed_code(self) -> list[str]:
        """The names of the user's files that have changed since the folder's runs imported them."""
        return find_changed_files(self.modules, self.path.parent)

    def list_unverified(self, imported: ModuleHashes) -> list[str]:
        """The names of the imported files of which the folder cannot tell whether its runs were trained with them."""
        names = select_scripts(imported) - self.first_scripts
        return list(dict.fromkeys(Path(imported[name]["file"]).name for name in names))
