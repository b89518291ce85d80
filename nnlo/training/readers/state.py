"""Takes snapshots of the generators, cursors and caches of a dataset or a `collate_fn`, without running its code."""

from __future__ import annotations

import inspect
import itertools
import operator
import random
import re
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.model.inspect.walker import CONTAINERS, MOST_ELEMENTS, count_items, is_holder, list_members, walk
from nnlo.runtime.accelerator import global_generators
from nnlo.training.readers.streams import Stream, copy_stream
from nnlo.training.seeds import GeneratorState

#: These limit the time of a snapshot: the objects that are visited, and the slots of a cache that are counted.
_MOST_MEMBERS = 10_000
_MOST_SLOTS = 100_000
_TENSOR_KINDS = {torch.bool: "b", torch.int32: "i", torch.int64: "i"}
_LRU_CACHE = type(lru_cache(len))
#: Iterators whose `__length_hint__` is Python's own, and falls with each item.
_SEQUENCE_ITERATORS = tuple(type(iter(items)) for items in ([0], (0,), range(1), np.zeros(1)))


@dataclass
class Snapshot:
    """The state that reading may change. Each entry is named by a path such as "dataset.position".

    Attributes:
        streams: A copy of each random generator, except the global ones.
        numbers: Each integer that may be a cursor, with None for an attribute that is not set yet.
        remaining: The number of items that each list or iterator has left.
        caches: For each object that may be a cache, a value that changes when it gets an entry.
        tables: The dicts themselves.
    """

    streams: dict[str, Stream] = field(default_factory=dict)
    numbers: dict[str, int | None] = field(default_factory=dict)
    remaining: dict[str, int] = field(default_factory=dict)
    caches: dict[str, object] = field(default_factory=dict)
    tables: list[dict[Any, Any]] = field(default_factory=list)

    def holds(self, key: Any) -> bool:
        """Whether a dict has an entry for this key of a sample, as a cache has once the sample is read."""
        return type(key) in (int, str) and any(dict.__contains__(table, key) for table in self.tables)


def take_snapshot(name: str, root: Any) -> Snapshot:
    """Return the state of what can be reached from `root`. All paths begin with `name`."""
    snapshot = Snapshot()
    known = [*global_generators(), np.random.mtrand._rand, vars(random)["_inst"]]
    # The snapshot only serves a warning. An object that resists it, or that a thread changes, must not end a training.
    with suppress(Exception):
        for path, owner, _, value, _ in itertools.islice(walk({name: root}, _list_parts), _MOST_MEMBERS):
            if not _is_generator(value):
                _note_cursors(snapshot, path, value, is_item=isinstance(owner, CONTAINERS))
                _note_cache(snapshot, path, value)
            elif not any(value is other for other in known):
                known.append(value)
                snapshot.streams[path] = copy_stream(value)
    return snapshot


def _is_generator(value: Any) -> bool:
    return type(value) in GeneratorState.KINDS


def _is_integer(value: Any) -> bool:
    return type(value) is int or isinstance(value, np.integer)


def _is_array_of(value: Any, kind: str, most_elements: int) -> bool:
    """Whether `value` is a small plain array or CPU tensor of NumPy's `kind`: "b" for flags, "i" for integers."""
    if type(value) is np.ndarray:
        return value.dtype.kind == kind and value.size <= most_elements
    if type(value) is Tensor and value.is_cpu and value.layout is torch.strided and not value.is_nested:
        return _TENSOR_KINDS.get(value.dtype) == kind and value.numel() <= most_elements
    return False


def _list_parts(_: str, value: Any) -> Mapping[Any, Any]:
    """Return the members of `value` to visit."""
    if isinstance(value, CONTAINERS):
        # A container within a container counts only by its length: these are mostly the records of the samples.
        items = list_members(value).items()
        return {key: count_items(item) if isinstance(item, CONTAINERS) else item for key, item in items}
    if isinstance(value, partial):
        return {"func": value.func, **dict(enumerate(value.args)), **value.keywords}
    if inspect.ismethod(value):
        return {"self": value.__self__}
    return _list_attributes(value) if is_holder(value) else {}


def _list_attributes(holder: Any) -> dict[str, Any]:
    """Return an object's attributes, with the defaults of its classes."""
    parts: dict[str, Any] = {}
    for cls in reversed(type(holder).__mro__):
        for name, value in vars(cls).items():
            if value is None or _is_integer(value) or _is_generator(value) or type(value) is _LRU_CACHE:
                parts[name] = value
    return parts | list_members(holder)


def _note_cursors(snapshot: Snapshot, path: str, value: Any, is_item: bool) -> None:
    if value is None:
        snapshot.numbers[path] = None
    elif _is_integer(value):
        snapshot.numbers[path] = int(value)
    elif not is_item and _is_array_of(value, "i", MOST_ELEMENTS):  # the arrays in a container are samples
        snapshot.numbers |= {f"{path}.{place}": number for place, number in enumerate(value.ravel().tolist())}
    elif isinstance(value, list | deque):
        snapshot.remaining[path] = count_items(value)
    elif type(value) in _SEQUENCE_ITERATORS:
        snapshot.remaining[path] = operator.length_hint(value)
    elif type(value) is itertools.count:
        # Only its text, such as "count(5)", tells where it is without advancing it.
        snapshot.numbers[path] = int(re.findall(r"-?\d+", repr(value))[0])


def _note_cache(snapshot: Snapshot, path: str, value: Any) -> None:
    if isinstance(value, dict):
        snapshot.tables.append(value)
        # A cache that is full keeps its length, but has another newest key. A dict of integers may hold cursors.
        key, newest = next(reversed(dict.items(value)), (None, None))
        if not _is_integer(newest):
            snapshot.caches[path] = (count_items(value), hash(key))
    elif type(value) is set:
        snapshot.caches[path] = len(value)
    elif type(value) is list and len(value) <= _MOST_SLOTS:
        snapshot.caches[path] = sum(item is None for item in value)
    elif _is_array_of(value, "b", _MOST_SLOTS):
        snapshot.caches[path] = int(value.sum())
    elif type(value) is _LRU_CACHE:
        snapshot.caches[path] = value.cache_info()
