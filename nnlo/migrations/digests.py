"""Recognises a model by a digest of version 0.5.0 or earlier, whose names have the parts that torch.compile adds.

A checkpoint does not say where these were, so the likely places are tried.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from itertools import combinations

from torch import nn

from nnlo.logs import LOG
from nnlo.tensors.flat import Layout, StateChanges
from nnlo.tensors.named import named_tensors, saved_name
from nnlo.torch_compat import COMPILED_MODULE

#: All combinations of so many outer submodules are tried; inner ones only alone.
_COMBINED = 8
#: Each trial hashes the frozen weights again, so there are fewer trials than would hash so many elements.
_MOST_ELEMENTS = 1 << 30


def had_digest(module: nn.Module, changes: StateChanges | None, digest: str) -> bool:
    """Whether `Layout.of(module, changes)` had this digest: as the module is now, or compiled in other places."""
    tensors = named_tensors(module)
    paths = {path for name in tensors for path in _list_paths(name)}
    lists = set(map(_without_numbers, paths))
    places = sorted(paths | lists, key=lambda path: (path not in lists, path.count("."), path))
    groups = [group for size in range(2, _COMBINED + 1) for group in combinations(places[:_COMBINED], size)]
    renames: list[Callable[[str], str]] = [str]
    renames += [partial(_add_wrappers, group) for group in [*zip(places), *groups]]
    untrained = sum(tensor.numel() for tensor in tensors.values() if not tensor.requires_grad)
    trials = 2 + _MOST_ELEMENTS // max(1, untrained)
    return any(Layout.of(module, changes, rename).digest == digest for rename in renames[:trials])


def _list_paths(name: str) -> list[str]:
    """The paths of the modules that hold a tensor, from the model's own, which is empty."""
    parts = saved_name(name).split(".")
    return [".".join(parts[:end]) for end in range(len(parts))]


def _without_numbers(path: str) -> str:
    """A place that stands for this path in all items of a list, such as "blocks.*"."""
    return re.sub(r"\b\d+\b", "*", path)


def _add_wrappers(places: Collection[str], name: str) -> str:
    parts = []
    for path, part in zip(_list_paths(name), saved_name(name).split("."), strict=True):
        is_compiled = path in places or _without_numbers(path) in places
        parts += [COMPILED_MODULE, part] if is_compiled else [part]
    return ".".join(parts)


def adopt_earlier_layout(module: nn.Module, changes: StateChanges, layout: Layout, digest: str, warns: bool) -> Layout:
    """Return the message layout of the resumed or replayed run, which has `digest`; `layout` if that is another model.

    That run may have compiled other submodules, or have sent all buffers and no frozen parameters.
    """
    full = Layout.of(module)
    if full.digest != digest:
        if had_digest(module, changes, digest):
            return replace(layout, earlier_digest=digest)
        if full.digest == layout.digest or not had_digest(module, None, digest):
            return layout
    if layout.mutations and warns:
        LOG.warning("what forward() changes in '%s' is lost, as in the earlier run", layout.mutations[0].name)
    return replace(full, mutated=layout.mutated, earlier_digest=digest)


def adopt_frozen_layout(
    module: nn.Module, changes: StateChanges, layout: Layout, stored_digest: str, frozen: Sequence[nn.Parameter]
) -> Layout:
    """Up to 0.16.0, the parameters that a first step had `frozen` stayed out of the layout. Return the stored one."""
    for parameter in frozen:
        parameter.requires_grad_(False)
    if frozen and (earlier := Layout.of(module, changes)).digest == stored_digest:
        return earlier
    for parameter in frozen:
        parameter.requires_grad_(True)
    return layout
