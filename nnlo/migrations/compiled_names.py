"""Up to version 0.5.0, a custom loop's checkpoint names a compiled module by the class of torch's wrapper."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.storage.serialize import Tree
from nnlo.torch_compat import COMPILED_CLASS


def rename_modules(saved: list[Tree], names: Sequence[str]) -> list[Tree]:
    """The saved pairs of a name and a state, with the wrapper's name replaced by that of the script's module."""
    if len(saved) != len(names):
        return saved
    return [[new if old == COMPILED_CLASS else old, state] for (old, state), new in zip(saved, names, strict=True)]


def rename_late_modules(saved: dict[str, Tree], names: Sequence[str]) -> None:
    """Give the wrapper's states to the first class without any, of the modules prepared during the training."""
    for name in names:
        if COMPILED_CLASS in saved and name not in saved:
            saved[name] = saved.pop(COMPILED_CLASS)
