"""Decides whether a gathered list holds samples or fields. All workers see the same facts, and so decide alike.

A tuple holds fields, and a `PerSample` samples. A plain list with as many items as every part has samples may hold
either. nnlo takes the reading that its items suggest. If these could be fields, as tensors of one shape can, it joins
them as fields, unless an earlier batch has shown samples.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum

from nnlo.tensors.gather.parts import Item, ListFacts, PerSample

#: The items of a list in each part.
_Items = Sequence[list[Item]]


class Holds(Enum):
    """What a list is taken to hold. `EITHER` is joined as `FIELDS`, though nothing in it speaks against samples."""

    SAMPLES = 0
    FIELDS = 1
    EITHER = 2


def read_list(lists: Sequence[ListFacts]) -> Holds:
    """How to join a list or a tuple of strings that has an item for each sample, in every part or micro-batch."""
    if all(facts.container is PerSample for facts in lists):
        return Holds.SAMPLES
    have_other_values = len({facts.values for facts in lists}) > 1
    by_part = [facts.items for facts in lists]
    holds = _read_items(by_part, have_other_values)
    is_one_part = all(facts is lists[0] for facts in lists)  # which a trial of the set-up repeats
    if lists[0].has_names and not (have_other_values or is_one_part):  # constants, such as the names of tasks
        holds = Holds.EITHER
    # Earlier batches settle an open case.
    was_fields = any(facts.was_fields for facts in lists)
    was_samples = any(facts.was_samples for facts in lists)
    is_settled = holds is Holds.FIELDS or have_other_values or len(set(map(len, by_part))) > 1
    if was_fields != was_samples and (holds is Holds.EITHER or not is_settled):
        return Holds.SAMPLES if was_samples else Holds.FIELDS
    return holds


def _read_items(by_part: _Items, have_other_values: bool) -> Holds:
    """The reading by this batch alone."""
    samples = len(by_part[0])
    if any(len(own) != samples for own in by_part):
        return Holds.SAMPLES

    items = [item for own in by_part for item in own if item.kind is not None]  # neither empty nor None
    has_tensors = any(item.forms for own in by_part for item in own)
    have_rows = all(item.has_rows for item in items)
    if len({item.kind for item in items}) > 1 and (has_tensors or have_rows):  # samples mostly have one kind
        return Holds.FIELDS
    if have_other_values and not (have_rows and samples > 1):
        return Holds.SAMPLES
    if have_rows and any(item.has_lists for item in items):  # such as [predicted_boxes, true_boxes]
        return Holds.EITHER
    if not has_tensors:
        return Holds.SAMPLES if items else Holds.EITHER
    return _read_shapes(by_part, have_rows)


def _read_shapes(by_part: _Items, have_rows: bool) -> Holds:
    """The reading of a list of like items with tensors. `have_rows` says that each has a row for each sample."""
    samples = len(by_part[0])

    def describe_widths(item: Item) -> tuple[object, ...]:
        return tuple((dtype, len(shape), shape[1:]) for dtype, shape in item.forms)

    widths = [tuple(map(describe_widths, own)) for own in by_part]
    are_even = all(item.forms == own[0].forms for own in by_part for item in own)  # within each part
    if len(set(widths)) > 1:
        # Fields cannot be joined then. If each part has padded them by itself, the error about their shapes is due.
        return Holds.FIELDS if have_rows and are_even and samples > 1 else Holds.SAMPLES

    # Fields may have other rows than samples, such as tokens or nodes, but then mostly have as many within a part.
    is_ragged = not are_even if samples > 1 else any(own[0].forms != by_part[0][0].forms for own in by_part)
    if is_ragged and len(set(widths[0])) == 1 and not (_have_rows_by_sample(by_part) or _divide_samples(by_part)):
        return Holds.SAMPLES
    return Holds.EITHER


def _have_rows_by_sample(by_part: _Items) -> bool:
    """Whether each item could have a fixed number of rows for each sample, as a query with its four passages has."""
    forms = [[item.forms for item in own] for own in by_part]
    rows = [shape[0] if shape else 0 for item in forms[0] for _, shape in item]
    return all(own == forms[0] for own in forms) and all(count and not count % len(forms[0]) for count in rows)


def _divide_samples(by_part: _Items) -> bool:
    """Whether the items are tensors that have a row for each sample between them, as the rows of each class have."""
    if not all(item.is_tensor and item.forms[0][1] for own in by_part for item in own):
        return False
    return all(sum(shape[0] for item in own for _, shape in item.forms) == len(own) for own in by_part)
