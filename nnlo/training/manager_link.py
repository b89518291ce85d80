"""`Callback.manager`, without a reference cycle after the training.

A manager and its callbacks refer to each other, which would keep the model until a garbage collection. A script may
keep either end: the manager to train again, or a callback to read `callback.manager.model`. So after the training, a
callback refers to its manager weakly, and falls back on a shallow copy that has no callbacks.
"""

from __future__ import annotations

import copy
import inspect
import weakref
from dataclasses import dataclass
from typing import Any


@dataclass(eq=False)
class _FormerManager:
    original: weakref.ref[Any]
    fallback: Any


class ManagerLink:
    """The descriptor of `Callback.manager`."""

    def __get__(self, callback: object, owner: type | None = None) -> Any:
        manager = None if callback is None else vars(callback).get("manager")
        if isinstance(manager, _FormerManager):
            return manager.original() or manager.fallback
        return manager

    def __set__(self, callback: object, manager: Any) -> None:
        vars(callback)["manager"] = manager

    def __delete__(self, callback: object) -> None:
        vars(callback).pop("manager", None)


def weaken_links(manager: Any) -> None:
    """Stop the callbacks of `manager` from keeping it alive. Call this when a training has ended."""
    config = _copy_with(manager.job.config, callbacks=(), rules=())
    fallback = _copy_with(manager, callbacks=[], job=_copy_with(manager.job, config=config))
    for callback in manager.callbacks:
        link = inspect.getattr_static(type(callback), "manager", None)  # a subclass may have its own attribute
        if isinstance(link, ManagerLink) and callback.manager is manager:
            vars(callback)["manager"] = _FormerManager(weakref.ref(manager), fallback)


def _copy_with(original: Any, **changes: Any) -> Any:
    """Return a shallow copy with `changes`. Unlike `dataclasses.replace`, this repeats no checks and warnings."""
    changed = copy.copy(original)
    vars(changed).update(changes)
    return changed
