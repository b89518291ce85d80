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

from nnlo.errors import NnloError, OptionsError, located


@contextmanager
def user_code(what: str, file: str | None = None) -> Iterator[None]:
    """Turn any exception of the user's code into an OptionsError that names `what` and the line in `file`.

    Errors of this library pass unchanged.
    """
    try:
        yield
    except NnloError:
        raise
    except (Exception, SystemExit) as error:
        line = _line_in(file, error)
        place = f"{what}, line {line}" if line else what
        raise OptionsError(f"{place}: {located(error, file)}") from error


class FreshLoader(importlib.machinery.SourceFileLoader):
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
    importable(Path.cwd())
    importable(path.parent)
    name = f"_nnlo_{path.stem}_{hashlib.sha256(str(path).encode()).hexdigest()[:8]}"
    if path.suffix != ".py":
        raise OptionsError(f"{what} is no Python source: give the path of a .py file")
    loader = FreshLoader(name, str(path))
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


def named_object(spec: str, what: str, kind: str, fits: Callable[[Any], bool]) -> Any:
    """The object that 'package.module:name' or 'file.py:name' names; `what` and `kind` ("class") are for messages.

    The script that is being run may name its own objects. Raises OptionsError if the module cannot be loaded, or if it
    has no such object for which `fits` is true.
    """
    place, _, name = spec.rpartition(":")
    forms = f"give module:{kind} or file.py:{kind}"
    if not place or not name:
        raise OptionsError(f"{what}: {forms}")
    importable(Path.cwd())
    if place.endswith(".py") and not Path(place).is_file():
        raise OptionsError(f"{what}: file '{place}' is not there, {forms}")
    with user_code(what):
        module = running_script(place) or (
            load_file(Path(place), what) if place.endswith(".py") else importlib.import_module(place)
        )
        found = getattr(module, name, None)
    if not fits(found):
        advice = f"define it before it is named, or {forms}" if module is sys.modules["__main__"] else forms
        raise OptionsError(f"{what}: '{place}' has no {kind} '{name}', {advice}")
    return found


def own_function(spec: str, what: str) -> Callable[..., Any]:
    """The user's function of (output, labels) that 'package.module:callable' or 'file.py:callable' names.

    A class is instantiated. Raises OptionsError.
    """
    found = named_object(spec, what, "callable", fits=callable)
    with user_code(what):
        function = found() if isinstance(found, type) else found
    if not callable(function):
        raise OptionsError(f"{what}: a {found.__name__} cannot be called, give its class __call__(output, labels)")
    return function  # type: ignore[no-any-return]


def running_script(place: str) -> ModuleType | None:
    """The script that Python was started with, if `place` is its path or module: loading it would run it once more."""
    script = sys.modules["__main__"]
    own = getattr(script, "__file__", None)
    if own is None or place in sys.modules:
        return None
    if not (place.endswith(".py") or os.path.isfile(place)):
        spec = importlib.util.find_spec(place)
        place = (spec and spec.origin) or ""
    return script if os.path.realpath(place) == os.path.realpath(own) else None


def check_name(what: str, given: object) -> None:
    """Raises OptionsError if `given` is not a name but, for example, the function itself."""
    if isinstance(given, str):
        return
    if callable(given):
        name = getattr(given, "__name__", type(given).__name__)
        raise OptionsError(f"{what} must be a name: give 'FILE.py:{name}' or 'module:{name}', not the function itself")
    raise OptionsError(f"{what} must be a name, not {given!r}")


def importable(folder: Path) -> None:
    """Put the folder at the front of the import path, as Python does for a script, unless it is already on it."""
    entry = str(folder)
    if entry not in sys.path:
        sys.path.insert(0, entry)


def _line_in(file: str | None, error: BaseException) -> int | None:
    """The innermost line of `file` in the exception's traceback, or the line of its syntax error."""
    if isinstance(error, SyntaxError) and error.filename == file:
        return error.lineno
    frames = traceback.extract_tb(error.__traceback__)
    return next((frame.lineno for frame in reversed(frames) if frame.filename == file), None)
