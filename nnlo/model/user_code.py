"""Loads code that a user names, a file or a module, and turns its exceptions into one-line errors."""

from __future__ import annotations

import hashlib
import importlib
import importlib.machinery
import importlib.util
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from nnlo.errors import NnloError, OptionsError, describe_with_location
from nnlo.io_errors import raise_if_io_error
from nnlo.runtime.forks import EndForks

#: How the names of the modules of `load_file` begin.
FILE_MODULE_PREFIX = "_nnlo_"


@contextmanager
def user_code(what: str, file: str | None = None) -> Iterator[None]:
    """Turn any exception of the user's code into an OptionsError that names `what` and the line in `file`.

    Errors of this library pass unchanged, and an I/O error becomes a FileSystemError.
    """
    try:
        with EndForks():
            yield
    except NnloError:
        raise
    except (Exception, SystemExit) as error:
        raise_if_io_error(what, error)
        if isinstance(error, SyntaxError) and error.filename == file:
            line = error.lineno
        else:
            frames = traceback.extract_tb(error.__traceback__)
            line = next((frame.lineno for frame in reversed(frames) if frame.filename == file), None)
        location = f"{what}, line {line}" if line else what
        raise OptionsError(f"{location}: {describe_with_location(error, file)}") from error


class _UncachedLoader(importlib.machinery.SourceFileLoader):
    """Compiles the source each time, without a cached .pyc.

    Python recognises an outdated .pyc by the size of the source and the second in which it was modified, and a
    quick edit can leave both unchanged. Besides, all ranks of a job would write the same .pyc.
    """

    def get_code(self, fullname: str) -> CodeType:
        return self.source_to_code(self.get_data(self.path), self.path)


def load_file(path: Path, what: str) -> ModuleType:
    """Execute a .py file and return it as a module with a private name. `what` names it in messages.

    The file's folder and the current one are added to the import path. Raises OptionsError.
    """
    path = path.resolve()
    _add_to_import_path(Path.cwd())
    _add_to_import_path(path.parent)
    name = f"{FILE_MODULE_PREFIX}{path.stem}_{hashlib.sha256(os.fsencode(path)).hexdigest()[:8]}"
    if path.suffix != ".py":
        raise OptionsError(f"{what} is not Python source: give the path of a .py file")
    loader = _UncachedLoader(name, str(path))
    module = importlib.util.module_from_spec(importlib.machinery.ModuleSpec(name, loader, origin=str(path)))
    module.__file__ = str(path)
    sys.modules[name] = module
    try:
        with user_code(what, str(path)):
            loader.exec_module(module)
    except OptionsError:
        sys.modules.pop(name, None)
        raise
    return module


def load_object(spec: str, what: str, kind: str, fits: Callable[[Any], bool]) -> Any:
    """Import the object that a user names. The script that is being run may name its own objects.

    Args:
        spec: 'package.module:name' or 'file.py:name'.
        what: what messages call the object.
        kind: what it must be, for messages: "class".
        fits: whether an object is of that kind.

    Raises:
        OptionsError: if the module cannot be loaded, or has no such object.
    """
    source, _, name = spec.rpartition(":")
    forms = f"give module:{kind} or file.py:{kind}"
    if not source or not name:
        raise OptionsError(f"{what}: {forms}")
    _add_to_import_path(Path.cwd())
    if source.endswith(".py") and not Path(source).is_file():
        raise OptionsError(f"{what}: file '{source}' is not there, {forms}")
    with user_code(what):
        module = find_running_script(source) or (
            load_file(Path(source), what) if source.endswith(".py") else importlib.import_module(source)
        )
        target = getattr(module, name, None)
    if not fits(target):
        advice = f"define it before it is named, or {forms}" if module is sys.modules["__main__"] else forms
        raise OptionsError(f"{what}: '{source}' has no {kind} '{name}', {advice}")
    return target


def load_function(spec: str, what: str) -> Callable[..., Any]:
    """The user's function of (output, labels) that 'package.module:callable' or 'file.py:callable' names.

    A class is instantiated. Raises OptionsError.
    """
    target = load_object(spec, what, "callable", fits=callable)
    with user_code(what):
        function = target() if isinstance(target, type) else target
    if not callable(function):
        raise OptionsError(f"{what}: a {target.__name__} cannot be called, give its class __call__(output, labels)")
    return function  # type: ignore[no-any-return]


def find_running_script(source: str) -> ModuleType | None:
    """The script that Python was started with, if `source` is its path or module: loading it would run it again."""
    script = sys.modules["__main__"]
    script_path = getattr(script, "__file__", None)
    if script_path is None or source in sys.modules:
        return None
    if not (source.endswith(".py") or os.path.isfile(source)):
        spec = importlib.util.find_spec(source)
        source = (spec and spec.origin) or ""
    return script if os.path.realpath(source) == os.path.realpath(script_path) else None


def _add_to_import_path(folder: Path) -> None:
    """Put the folder at the front of the import path, as Python does for a script, unless it is already on it."""
    entry = str(folder)
    if entry not in sys.path:
        sys.path.insert(0, entry)
