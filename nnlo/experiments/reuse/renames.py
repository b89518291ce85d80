"""Finds the folders of an experiment that a renamed run has outdated.

Users rename a run for a change that nnlo cannot see, such as other data, which may concern the other runs too.
A run counts as renamed if its name is gone, and a run with a new name has the same options.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from nnlo.experiments.comparing.run_options import unswept_name
from nnlo.experiments.reuse.stored_folder import StoredFolder
from nnlo.storage.io.strict_json import to_json_value


class _NamedOptions(NamedTuple):
    """A run's name without what sweeps add to it, and a text of its other options."""

    name: str
    options: str


def list_folders_since_rename(runs: Iterable[Mapping[str, Any]], folders: Sequence[StoredFolder]) -> list[StoredFolder]:
    """The folders that are not older than the latest rename.

    Args:
        runs: The recorded options of the runs that the experiment has now.
        folders: The experiment's folders, the latest first.
    """
    versions = [_describe(runs), *(_describe(_list_runs(folder)) for folder in folders)]
    count = len(folders)
    for position, earlier in enumerate(versions):
        # The oldest version with the new name marks the rename. Its position is the count of folders since then.
        renaming = [later for later in range(position) if _renames(earlier, versions[later])]
        count = min(count, max(renaming, default=count))
    return list(folders[:count])


def _list_runs(folder: StoredFolder) -> list[Mapping[str, Any]]:
    """The options of the folder's runs, also of those that `--only` or an interruption has left without a result."""
    return [*to_json_value(folder.description["runs"]), *(result.options for result in folder.results.values())]


def _describe(runs: Iterable[Mapping[str, Any]]) -> list[_NamedOptions]:
    return [_NamedOptions(unswept_name(run), json.dumps({**run, "name": None}, sort_keys=True)) for run in runs]


def _renames(earlier: Sequence[_NamedOptions], later: Sequence[_NamedOptions]) -> bool:
    kept = {run.name for run in earlier} & {run.name for run in later}
    gone = {run.options for run in earlier if run.name not in kept}
    new = {run.options for run in later if run.name not in kept}
    return not gone.isdisjoint(new)
