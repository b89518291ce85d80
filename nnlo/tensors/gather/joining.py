"""Undoes the split of a batch: the one place that turns the parts of any structure into that of the global batch.

Whoever exchanges the parts only has to concatenate tensors by rows. A `Joining` first packs each part into the same
number of tensors: its fields, and then flat columns for the tensors in lists of samples, which may have any shapes.
"""

from __future__ import annotations

import math
import pickle
from collections.abc import Callable, Hashable, Iterator, Sequence
from itertools import count
from typing import Any, NamedTuple

import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.tensors.gather.parts import Hole, ListMemory, Outline, Part, Place, Slot, find_list, join_fields
from nnlo.tensors.gather.sample_lists import Holds, read_list
from nnlo.tensors.structure import map_leaves, map_tensors


class Joining:
    """How the parts of one batch are joined. All workers make it from the same outlines.

    Args:
        outlines: For each part that has samples, in the order of the batch, the outline of each of its pieces.
        memory: Gets the lists that hold samples.

    Attributes:
        doubts: Warnings about lists that have two readings.
    """

    def __init__(self, outlines: Sequence[Sequence[Outline]] = (), memory: ListMemory | None = None) -> None:
        self._outlines = [outline for part in outlines for outline in part] if all(outlines) else []
        self._lists: list[Place] = []
        self._undecided: set[Place] = set()  # those of `_lists` whose items may as well be fields
        self.doubts: list[str] = []
        for place in sorted(self._outlines[0].lists) if self._outlines else ():  # outer lists come first
            if all(place in outline.lists for outline in self._outlines) and not find_list(place, self._lists):
                self._read(place, memory)

        self._columns: dict[Hashable, list[Slot]] = {}
        for outline in self._outlines:
            for slot in outline.slots:
                if column := self._find_column(slot):
                    self._columns.setdefault(column, []).append(slot)

    def _read(self, place: Place, memory: ListMemory | None) -> None:
        lists = [outline.lists[place] for outline in self._outlines]
        holds, doubt = read_list(lists)
        holds_samples = holds is Holds.SAMPLES
        failure = next((facts.pickled for facts in lists if isinstance(facts.pickled, str)), "")
        if doubt and len(lists) > 1:
            self.doubts.append(doubt)
        if holds is Holds.EITHER and len(lists) == 1:
            # One part has all samples, and both readings give it its list back. A worker with a padding batch needs
            # that very list, since its own may have another length.
            holds_samples = not failure
            self._undecided.add(place)
        if not holds_samples:
            return
        if failure:
            raise OptionsError(
                f"the items of a gathered list cannot be pickled ({failure}): give tensors, strings, numbers, or "
                "objects of a class at the top of a module"
            )
        self._lists.append(place)
        if memory and len(lists) > 1:
            memory.samples.update(facts.key for facts in lists)

    def _find_column(self, slot: Slot) -> Hashable:
        """What the tensors of one column share; None outside lists of samples.

        Each entry of a sample, or each possible field, has its own column: if no loss uses it, it gets no gradient.
        """
        for place in find_list(slot.place, self._lists):
            entry = slot.place if place in self._undecided else slot.place[len(place) + 1 :]
            return place, entry, slot.dtype, slot.device
        return None

    @property
    def columns(self) -> int:
        """The number of packed tensors that follow the fields."""
        return len(self._columns)

    @property
    def joins_items(self) -> bool:
        """Whether some list holds samples."""
        return bool(self._lists)

    def check(self, part: Part) -> None:
        """Raise OptionsError if `part` has data that may belong to its samples, and are not joined."""
        for place, other in (leaf for piece in part.pieces for leaf in piece.others):
            if not find_list(place, self._lists):
                raise OptionsError(
                    "nnlo.gather() takes tensors and lists with an item for each sample, not this "
                    f"{type(other).__name__}: give torch.as_tensor() of it, or nnlo.PerSample() of its items"
                )

    # From the parts to tensors that can be concatenated.

    def pack_own(self, part: Part) -> list[Tensor]:
        """The packed tensors of this worker's part, with gradients. It may be a padding batch, without an outline."""
        if not (part.outlines or self._lists):
            return part.tensors
        tensors = (tensor for piece in part.pieces for tensor in piece.tensors)
        return self._pack([piece.outline() for piece in part.pieces], tensors, is_own=True)

    def pack(self, outlines: Sequence[Outline], tensors: Sequence[Tensor]) -> list[Tensor]:
        """The packed tensors of a part that has samples, from what its worker has sent."""
        return self._pack(outlines, iter(tensors), is_own=False) if outlines else list(tensors)

    def find_fields(self, outlines: Sequence[Outline], flags: Sequence[bool]) -> list[int]:
        """The positions of the packed fields whose flag is set. There is a flag for each tensor that `pack` takes."""
        if outlines:
            first_piece = zip(outlines[0].slots, flags, strict=False)
            flags = [flag for slot, flag in first_piece if slot.shape and not self._find_column(slot)]
        return [position for position, flag in enumerate(flags) if flag]

    def _pack(self, outlines: Sequence[Outline], tensors: Iterator[Tensor], is_own: bool) -> list[Tensor]:
        fields: list[list[Tensor]] = [[] for _ in outlines]
        columns: dict[Hashable, list[Tensor]] = {}
        for outline, rows in zip(outlines, fields, strict=True):
            for slot in outline.slots:
                tensor = next(tensors)
                if column := self._find_column(slot):
                    columns.setdefault(column, []).append(tensor.reshape(-1))
                elif slot.shape:
                    rows.append(tensor)
        packed = join_fields(fields)
        for column, slots in self._columns.items():
            empty = torch.zeros(0, dtype=slots[0].dtype, device=slots[0].device if is_own else "cpu")
            own = columns.get(column, [empty])
            has_gradient = any(tensor.requires_grad for tensor in own)
            if is_own and not has_gradient and any(slot.requires_grad for slot in slots):
                own = [*own, empty.requires_grad_()]  # this worker still has to take part in the sum of the gradients
            packed.append(torch.cat(own))
        return packed

    # From the concatenated tensors to the global batch.

    def fill(self, value: Any, tensors: Sequence[Tensor], order: Sequence[int] = ()) -> Any:
        """The structure of a part's `value` for the global batch, whose packed `tensors` are concatenated.

        `order` rearranges the lists that have as many items, if the parts were not consecutive samples.
        """
        first_column = len(tensors) - self.columns
        rows = iter(tensors[:first_column])
        flat = {
            column: iter(torch.split(joined, [math.prod(slot.shape) for slot in slots]))
            for (column, slots), joined in zip(self._columns.items(), tensors[first_column:], strict=True)
        }

        def read_items(outline: Outline, place: Place) -> Any:
            pickled = outline.lists[place].pickled
            assert isinstance(pickled, bytes)
            slots = (slot for slot in outline.slots if slot.place[: len(place)] == place)
            # autograd lets nobody write to the views that `split` makes.
            own = (next(flat[self._find_column(slot)]).view(slot.shape).clone() for slot in slots)
            return map_leaves(pickle.loads(pickled), lambda part: part is Hole.TENSOR, lambda _: next(own))

        lists = {}
        for place in self._lists:
            items = [item for outline in self._outlines for item in read_items(outline, place)]
            lists[place] = [items[number] for number in order] if len(items) == len(order) else items
        return _replace(value, lists, lambda tensor: next(rows) if tensor.dim() else tensor)

    def drop_items(self, value: Any) -> Any:
        """The structure of a part's `value`, with empty lists in the places of those that hold samples."""
        return _replace(value, {place: [] for place in self._lists}, lambda tensor: tensor)


def _replace(value: Any, lists: dict[Place, list[Any]], function: Callable[[Tensor], Tensor], place: Place = ()) -> Any:
    """`value`, which lies at `place`, with these `lists`, and with `function` applied to the tensors outside them."""
    # A nested function that calls itself would be a cycle, which keeps the batch until the garbage collector runs.
    if not lists or isinstance(value, Tensor):
        return map_tensors(value, function)
    if place in lists:
        return type(value)(lists[place])
    places = ((*place, number) for number in count())
    return map_leaves(value, lambda item: item is not value, lambda item: _replace(item, lists, function, next(places)))


class Joined(NamedTuple):
    """The result of a gather, before it is put into the caller's structure. See `Joining.fill`."""

    joining: Joining
    tensors: Sequence[Tensor]
    order: Sequence[int] = ()

    def fill(self, value: Any) -> Any:
        return self.joining.fill(value, self.tensors, self.order)


def join_alone(part: Part) -> Joined:
    """Join the pieces of one worker, where no other has a part of the batch."""
    joining = Joining([part.outlines], part.memory)
    return Joined(joining, joining.pack_own(part))
