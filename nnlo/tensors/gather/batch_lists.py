"""Recognises the lists that a loader has made, when a gather gets them."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from enum import Enum
from numbers import Number
from typing import Any

from torch import Tensor
from torch.utils.weak import WeakIdRef

from nnlo.tensors.structure import list_children

#: So many lists are remembered, which is enough for the batches that a script holds or prefetches.
_MOST_LISTS = 256
#: The tensors and the strings of a list, in order. Copies of a list share them, and they keep no tensor alive.
_Contents = tuple[list[WeakIdRef], list[str]]


class Origin(Enum):
    """Who has made a list: the step or the model, the user's `collate_fn`, or code that makes only lists of fields."""

    STEP = 0
    COLLATE_FN = 1
    STACKING = 2


class BatchLists:
    """The lists of the latest batches that have as many items as their batch has samples.

    Attributes:
        stacks: Whether the lists in the batches are known to hold fields, as those of torch's `default_collate` do.
    """

    def __init__(self, stacks: bool = False) -> None:
        self.stacks = stacks
        self._lists: deque[tuple[_Contents, Origin]] = deque(maxlen=_MOST_LISTS)

    def note(self, batch: Any, samples: int, stacks: bool = False) -> None:
        """Remember the lists of a batch that a step is about to get. `stacks` sets the attribute for this batch."""
        for child in _list_entries(batch):
            self.note(child, samples, stacks)
        if type(batch) is list and len(batch) == samples:
            self._lists.append((_read_contents(batch), Origin.STACKING if stacks or self.stacks else Origin.COLLATE_FN))

    def find_origin(self, items: Sequence[Any]) -> Origin:
        """Who has made the list of these items."""
        contents = _read_contents(items)
        newest_first = reversed(self._lists.copy())  # a prefetcher's thread may note a batch meanwhile
        return next((origin for known, origin in newest_first if known == contents), Origin.STEP)


def _list_entries(part: Any) -> list[Any]:
    """The entries of a container. A list of numbers may be long, and has nothing to find."""
    entries = [] if isinstance(part, Tensor | str) else list_children(part) or []
    is_numbers = type(part) is list and bool(entries) and isinstance(entries[0], Number)
    return [] if is_numbers else entries


def _read_contents(items: Sequence[Any]) -> _Contents:
    tensors = []
    strings = []
    waiting = list(items)
    while waiting:
        part = waiting.pop()
        if isinstance(part, Tensor):
            tensors.append(WeakIdRef(part))
        elif isinstance(part, str):
            strings.append(part)
        else:
            waiting += _list_entries(part)
    return tensors, strings
