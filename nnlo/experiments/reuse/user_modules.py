"""The user's own code as an input of an experiment: the script that was started, and the modules that are imported.

A folder records each module that any of its runs has imported. A later command looks up the recorded modules, whether
or not it has imported them yet. Its verdict therefore does not depend on which runs it trains, or in which process.
"""

from __future__ import annotations

import inspect
import os
import site
import sys
import sysconfig
from collections.abc import Mapping
from functools import cache
from hashlib import blake2b
from importlib.machinery import PathFinder
from pathlib import Path
from typing import TypeAlias

import nnlo
from nnlo.experiments.planner import PROG

#: For each module's name, its "file" and the "hash" of that file. A folder names a script by `SCRIPT_PREFIX` and path.
ModuleHashes: TypeAlias = Mapping[str, Mapping[str, str]]

SCRIPT = "__main__"
SCRIPT_PREFIX = "script "
#: The second name of the script in a process of the pool.
_SCRIPT_ALIAS = "__mp_main__"
_PACKAGE_FOLDERS = {"site-packages", "dist-packages"}


def hash_file(path: str | Path) -> str:
    """A hash of the file's content. Raises OSError."""
    return blake2b(Path(path).read_bytes(), digest_size=8).hexdigest()


def hash_user_modules() -> dict[str, dict[str, str]]:
    """Hash the files of the user's modules that this process has imported so far."""
    files = {name: _find_imported_file(name) for name in list(sys.modules) if name != _SCRIPT_ALIAS}
    return {
        name: {"file": file, "hash": digest}
        for name, file in files.items()
        if file and _is_users(name, file) and (digest := _try_hash(file))
    }


def select_scripts(recorded: ModuleHashes) -> set[str]:
    """The names in a record that stand for scripts."""
    return {name for name in recorded if name.startswith(SCRIPT_PREFIX)}


def find_changed_files(recorded: ModuleHashes, folder: Path) -> list[str]:
    """The names of the files that differ from a record, whose paths are relative to `folder`."""
    changed = []
    for name, module in recorded.items():
        found = None if name.startswith(SCRIPT_PREFIX) else _find_imported_file(name) or _search_import_path(name)
        file = found or folder.resolve() / module["file"]
        # A file that is gone was a temporary one, or belonged to a run that is gone too.
        if _try_hash(file) not in (None, module["hash"]):
            changed.append(Path(file).name)
    return changed


def _try_hash(path: str | Path) -> str | None:
    try:
        return hash_file(path)
    except OSError:
        return None


def _find_imported_file(name: str) -> str | None:
    # Not `getattr`, which would make a lazy module load itself.
    file = inspect.getattr_static(sys.modules.get(name), "__file__", None)
    return os.path.abspath(file) if isinstance(file, str) else None


def _search_import_path(name: str) -> str | None:
    """The file that importing the module would read. Nothing is imported, not even the module's package."""
    folders = sys.path
    file = None
    for part in name.split("."):
        spec = PathFinder.find_spec(part, folders)
        if spec is None:
            return None
        file = spec.origin
        folders = list(spec.submodule_search_locations or ())
    return file


def _is_users(name: str, file: str) -> bool:
    """Whether a module belongs neither to nnlo, nor to Python, nor to an installed package."""
    package = name.partition(".")[0]
    if package == "nnlo" or _is_installed(file):
        return False
    if name == SCRIPT:
        return not _is_driver(Path(file))
    # Libraries write some of their modules to other folders, as torch.compile does.
    package_file = _find_imported_file(package)
    return package_file is None or not _is_installed(package_file)


def _is_driver(script: Path) -> bool:
    """Whether the script is the console script, wherever it is installed, or the driver's file in a checkout."""
    drivers = (Path(nnlo.__file__).parent / "drivers", Path(nnlo.__file__).parent.with_name("drivers"))
    return script.name == PROG or any(script.resolve() == (folder / f"{PROG}.py").resolve() for folder in drivers)


@cache
def _is_installed(file: str) -> bool:
    path = Path(file)
    return not _PACKAGE_FOLDERS.isdisjoint(path.parts) or file.startswith(_list_installation_folders())


@cache
def _list_installation_folders() -> tuple[str, ...]:
    """The folders of Python's library, of installed packages and of their commands, each with a separator."""
    folders = [sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib", "scripts")]
    folders += [os.path.dirname(os.__file__), os.path.join(site.getuserbase(), "bin")]
    return tuple(os.path.join(folder, "") for folder in folders)
