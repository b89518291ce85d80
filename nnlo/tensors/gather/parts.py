"""A worker's part of a batch as a gather sends it: its tensors, and an outline of the lists that may hold samples.

A `ListMemory` recognises the lists that a loader has made, when a gather gets them.
"""

from __future__ import annotations

import copy
import pickle
import zlib
from collections import deque
from collections.abc import Collection, Hashable, Mapping, Sequence
from enum import Enum
from numbers import Number
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
from torch import Tensor
from torch.utils.weak import WeakIdRef

from nnlo.errors import OptionsError, describe_error
from nnlo.tensors.rows import Form, digest_rows
from nnlo.tensors.structure import list_children, map_tensors

T = TypeVar("T")
#: The positions of the entries that lead to something within a structure.
Place = tuple[int, ...]
#: What a structure holds besides containers and None, and where.
Leaf = tuple[Place, Any]
#: So many lists are remembered, which is enough for the batches that a script holds or prefetches.
_MOST_LISTS = 256
#: The tensors and the strings of a list, in order. Copies of a list share them, and they keep no tensor alive.
_Contents = tuple[list[WeakIdRef], list[str]]


class PerSample(list[T]):
    """A list that `nnlo.gather` and a gathered loss join item by item, whatever its length and its items.

    Write it for each list of samples that your step or model makes, since a plain list may as well hold fields, such as
    the rows of four tasks in a part of four samples. It also serves for a list that has items for only some samples,
    or several for each. Every worker has to give one, in the same place.

    Example:
        >>> found, boxes = nnlo.gather((nnlo.PerSample(model(images)), batch["boxes"]))
    """


class Origin(Enum):
    """Who has made a list: the step or the model, the user's `collate_fn`, or code that makes only lists of fields."""

    STEP = 0
    COLLATE_FN = 1
    STACKING = 2


class Hole(Enum):
    """Stands for a tensor in a pickled list, since tensors travel by themselves and keep their gradients."""

    TENSOR = 0


class Slot(NamedTuple):
    """Where a tensor lies in a structure, and all that a worker without such a tensor needs to make an empty one."""

    place: Place
    dtype: torch.dtype
    shape: tuple[int, ...]
    requires_grad: bool
    device: str

    @classmethod
    def of(cls, place: Place, tensor: Tensor) -> Slot:
        return cls(place, tensor.dtype, tuple(tensor.shape), tensor.requires_grad, tensor.device.type)


class Item(NamedTuple):
    """What an item of a list shows about whether it is a sample or a field.

    Attributes:
        kind: What all samples have in common: the class, the first key, and the type and axes of the first tensor.
            None for an item that is empty or None.
        forms: Those of its tensors.
        has_lists: Whether it has a list of its own with an item for each sample.
        has_rows: Whether it has such a list or tensors, and all tensors outside such lists have a row for each sample.
    """

    kind: Hashable
    forms: list[Form]
    has_lists: bool
    has_rows: bool
    is_tensor: bool


class ListFacts(NamedTuple):
    """One worker's view of a list, or of a tuple of strings.

    Attributes:
        container: Its class.
        key: What the list has in common with that of the same gather for another batch.
        values: A checksum of its strings and numbers, except those in inner lists with an item for each sample.
        items: None unless it has as many items as the part has samples, or is a `PerSample`.
        pickled: With `items`, the list with a `Hole` for each tensor; or the reason why it cannot be pickled.
        was_fields: Whether it has had this length for a part of another size.
        was_samples: Whether it has been joined item by item.
        has_names: With `items`, whether they are several strings that all differ.
        has_objects: With `items`, whether they are or hold something that a gather can only join as samples.
        origin: With `items`, who has made the list.
    """

    container: type
    key: Hashable
    values: int
    items: list[Item] | None = None
    pickled: bytes | str = b""
    was_fields: bool = False
    was_samples: bool = False
    has_names: bool = False
    has_objects: bool = False
    origin: Origin = Origin.STEP


class Outline(NamedTuple):
    """What the other workers learn of a part or a micro-batch: the tensors that it sends, and its lists by place."""

    slots: list[Slot]
    lists: dict[Place, ListFacts]


class ListMemory:
    """What the lists of earlier batches have turned out to be. It only counts through outlines, which all workers see.

    Attributes:
        stacks: Whether the lists in the batches are known to hold fields, as those of torch's `default_collate` do.
        fields: The key and the length of each list that has not had an item for each sample.
        samples: The key of each list that has been joined item by item.
    """

    def __init__(self, stacks: bool = False) -> None:
        self.stacks = stacks
        self.fields: set[tuple[Hashable, int]] = set()
        self.samples: set[Hashable] = set()
        # The lists of the latest batches that have as many items as their batch has samples.
        self._of_batches: deque[tuple[_Contents, Origin]] = deque(maxlen=_MOST_LISTS)

    def note_batch(self, batch: Any, samples: int, stacks: bool = False) -> None:
        """Remember the lists of a batch that a step is about to get. `stacks` sets the attribute for this batch."""
        for child in _list_entries(batch):
            self.note_batch(child, samples, stacks)
        if type(batch) is list and len(batch) == samples:
            origin = Origin.STACKING if stacks or self.stacks else Origin.COLLATE_FN
            self._of_batches.append((_read_contents(batch), origin))

    def find_origin(self, items: Sequence[Any]) -> Origin:
        """Tell who has made the list that holds `items`."""
        contents = _read_contents(items)
        newest_first = reversed(self._of_batches.copy())  # a prefetcher's thread may note a batch meanwhile
        return next((origin for known, origin in newest_first if known == contents), Origin.STEP)


class Piece:
    """A structure that holds the samples of one worker or one micro-batch, taken apart in one walk.

    Args:
        sizes: The number of its samples; several numbers if the script holds batches of several loaders.
        memory: Gives and gets what is known about lists.

    Attributes:
        lists: The lists that the workers have to compare. Most structures have none.
        tensors: The tensors that have rows, or lie in a list that may be joined item by item.
        places: Where these tensors lie.
        others: With their places, the lists of numbers and the objects that a gather can only join as samples.
    """

    def __init__(self, value: Any, sizes: Collection[int], memory: ListMemory) -> None:
        self._sizes = sizes
        self.memory = memory
        self._open: set[Place] = set()  # the lists that may be joined item by item
        self.lists: dict[Place, ListFacts] = {}
        self.others: list[Leaf] = []
        tensors = _select_tensors(self._walk((), value))
        sent = {place: tensor for place, tensor in tensors if tensor.dim() or find_list(place, self._open)}
        self.places = list(sent)
        self.tensors = list(sent.values())

    @property
    def rows(self) -> list[Tensor]:
        """The tensors to join if all lists hold fields."""
        return [tensor for tensor in self.tensors if tensor.dim()]

    def outline(self) -> Outline:
        return Outline(list(map(Slot.of, self.places, self.tensors)), self.lists)

    def _walk(self, place: Place, value: Any) -> list[Leaf]:
        children = None if isinstance(value, Tensor | str | Number) else list_children(value)
        if children is None:
            if not (value is None or isinstance(value, Tensor) or np.isscalar(value)):
                self.others.append((place, value))
            return [] if value is None else [(place, value)]
        by_item = [self._walk((*place, number), child) for number, child in enumerate(children)]
        leaves = [leaf for item in by_item for leaf in item]
        # A tuple holds fields, and so does another subclass of list. But `default_collate` makes tuples of strings.
        is_strings = type(value) is tuple and bool(value) and all(isinstance(item, str | bytes) for item in value)
        if is_strings or type(value) in (list, PerSample):
            self._note_list(place, value, by_item, leaves)
        return leaves

    def _note_list(self, place: Place, items: Sequence[Any], by_item: list[list[Leaf]], leaves: list[Leaf]) -> None:
        container: type = type(items)
        if container is list and items and all(isinstance(item, Number) for item in items):
            self.others.append((place, items))
        first = next((leaf for _, leaf in leaves if isinstance(leaf, Tensor)), None)
        key = (place,) if first is None else (place, first.dtype, first.dim(), first.shape[1:][-1:])
        if container is not PerSample and len(items) not in self._sizes:
            self.memory.fields.add((key, len(items)))
            if first is None:  # it stays as it is, and so must be the same everywhere
                self.lists[place] = ListFacts(container, key, self._digest_values(leaves))
            return
        others = (other for other, _ in self.others if other[: len(place)] == place)
        self.lists[place] = ListFacts(
            container,
            key,
            self._digest_values(leaves),
            [self._describe_item(*pair, len(items)) for pair in zip(items, by_item, strict=True)],
            _pickle(items),
            was_fields=(key, len(items)) in self.memory.fields,
            was_samples=key in self.memory.samples,
            has_names=all(isinstance(item, str) for item in items) and 1 < len(set(items)) == len(items),
            has_objects=any(not find_list(other, self._open) for other in others),
            origin=self.memory.find_origin(items) if container is list else Origin.STEP,
        )
        self._open.add(place)

    def _describe_item(self, item: Any, leaves: list[Leaf], samples: int) -> Item:
        tensors = [tensor for _, tensor in _select_tensors(leaves)]
        outside = [leaf for place, leaf in leaves if not find_list(place, self._open)]
        rows = [leaf.shape[:1] for leaf in outside if isinstance(leaf, Tensor)]
        has_lists = len(outside) < len(leaves)
        has_rows = (has_lists or bool(rows)) and all(length == (samples,) for length in rows)
        kind: Hashable = None
        if leaves and not (tensors and tensors[0].shape == (0,)):  # `torch.tensor([])` may stand for no boxes
            key = str(next(iter(item.keys()))) if isinstance(item, Mapping) else None
            content = (tensors[0].dtype, tensors[0].dim()) if tensors else type(leaves[0][1]).__name__
            kind = type(item).__name__, key, content
        forms: list[Form] = [(tensor.dtype, tuple(tensor.shape)) for tensor in tensors]
        return Item(kind, forms, has_lists, has_rows, isinstance(item, Tensor))

    def _digest_values(self, leaves: list[Leaf]) -> int:
        values = [leaf for place, leaf in leaves if np.isscalar(leaf) and not find_list(place, self._open)]
        return zlib.crc32(repr(values).encode()) if values else 0


class Part:
    """All that one worker gives a gather: one piece, or one for each of its micro-batches.

    Attributes:
        pieces: In the order of the batch.
        tensors: What the worker sends, with gradients. A scalar travels as a row.
        outlines: That of each piece; empty unless each piece has a list to compare.
    """

    def __init__(self, pieces: Sequence[Piece]) -> None:
        self.pieces = pieces
        self.memory = pieces[0].memory
        self.outlines: list[Outline] = []
        if all(piece.lists for piece in pieces):
            self.outlines = [piece.outline() for piece in pieces]
            self.tensors = [tensor if tensor.dim() else tensor[None] for piece in pieces for tensor in piece.tensors]
        else:
            self.tensors = join_fields([piece.rows for piece in pieces])

    def on_host(self) -> Part:
        """A part that sends the same values from the CPU. The host waits for the device."""
        part = copy.copy(self)
        part.tensors = [tensor.cpu() for tensor in self.tensors]
        return part


def join_fields(pieces: Sequence[list[Tensor]]) -> list[Tensor]:
    """Concatenate the tensors of a worker's micro-batches. Raises OptionsError unless they differ only in rows."""
    if len(pieces) == 1:
        return pieces[0]
    if len(set(map(digest_rows, pieces))) > 1:
        raise OptionsError(
            "--micro-batch: the micro-batches give a gather tensors that differ in more than their first axis: pad "
            "them to one length, or let a step gather only the real tokens, as by nnlo.gather((output[mask], "
            "labels[mask])); without --sample-sizes, --collate-whole has collate_fn pad the whole batch"
        )
    return [torch.cat(tensors) for tensors in zip(*pieces, strict=True)]


def find_list(place: Place, lists: Collection[Place]) -> list[Place]:
    """Those of the places `lists` that lie around `place`, or are that place."""
    return [place[:depth] for depth in range(len(place) + 1) if place[:depth] in lists] if lists else []


def _select_tensors(leaves: list[Leaf]) -> list[tuple[Place, Tensor]]:
    return [(place, leaf) for place, leaf in leaves if isinstance(leaf, Tensor)]


def _pickle(items: Sequence[Any]) -> bytes | str:
    try:
        return pickle.dumps(map_tensors(list(items), lambda _: Hole.TENSOR))
    except Exception as error:  # which is harmless if the list turns out to hold fields
        return describe_error(error)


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
