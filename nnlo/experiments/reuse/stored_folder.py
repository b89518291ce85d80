"""The folder of an experiment as an earlier command has left it."""

from __future__ import annotations

import json
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

import yaml

from nnlo.errors import DataError
from nnlo.experiments.results import RunResult, read_result
from nnlo.experiments.reuse.user_modules import ModuleHashes, find_changed_files, select_scripts
from nnlo.version import __version__

DESCRIPTION = "experiment.yaml"
INPUTS = "inputs.json"
#: Its key for the user's modules.
MODULES = "python modules"
#: Its optional key for those scripts in `MODULES` that started the experiment only when the folder was there.
LATER_SCRIPTS = "later scripts"
#: Its key for the `DataStamp.digest` of each run, by name.
DATA_STAMPS = "data files"
VERSIONS = "versions.json"


class StoredFolder:
    """Reads a folder of results. What is missing or damaged counts as empty.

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
        self.inputs = _read_mapping(path / INPUTS)
        self.data_stamps: dict[str, str] = self.inputs.pop(DATA_STAMPS, {})
        self.modules: ModuleHashes = self.inputs.pop(MODULES, {})
        self.first_scripts = select_scripts(self.modules).difference(self.inputs.pop(LATER_SCRIPTS, ()))
        self.has_this_version = _read_mapping(path / VERSIONS).get("nnlo") == __version__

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


def _read_mapping(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_text(encoding="utf-8")))
    except (OSError, TypeError, ValueError):
        return {}
