"""Decides whether a gathered list holds samples or fields. All workers see the same facts, and so decide alike.

A tuple holds fields, and a `PerSample` samples. A plain list with as many items as every part has samples may hold
either: nnlo takes the reading that its items suggest, and warns if the other one is possible.

A list that the batch itself holds counts as samples. The exception is a list from your `collate_fn` whose tensors could
be fields, as when they all have one shape: nnlo joins it as fields and warns, unless an earlier batch has shown
samples. A list that you make of the batch's list, as by `[boxes.float() for boxes in batch["boxes"]]`, is not the
batch's own.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from nnlo.tensors.gather.parts import Item, ListFacts, Origin, PerSample

_TWO_READINGS = (
    "a gathered list has as many items as each part has samples, and nnlo takes them for {}: write a tuple for fields, "
    "or nnlo.PerSample(items) for an item for each sample"
)
_STAYS = (
    "a gathered list of strings or numbers differs between the parts, but has no item for each sample, so it stays "
    "as it is: write nnlo.PerSample(items) to join it, or leave it out"
)
#: The items of a list in each part.
_Items = Sequence[list[Item]]


class Holds(Enum):
    """What a list is taken to hold. `EITHER` is joined as `FIELDS`, though nothing in it speaks against samples."""

    SAMPLES = 0
    FIELDS = 1
    EITHER = 2


class ListReading(NamedTuple):
    """How a list is joined. `doubt` is a warning, if the user may have meant it otherwise."""

    holds: Holds
    doubt: str = ""


def read_list(lists: Sequence[ListFacts]) -> ListReading:
    """How to join a list or a tuple of strings, of which each part or micro-batch that has samples gives its facts."""
    if all(facts.container is PerSample for facts in lists):
        return ListReading(Holds.SAMPLES)
    have_other_values = len({facts.values for facts in lists}) > 1
    is_tuple = lists[0].container is tuple
    by_part = [facts.items for facts in lists if facts.items is not None]
    if len(by_part) < len(lists):
        return ListReading(Holds.FIELDS, _STAYS if have_other_values and not is_tuple else "")
    holds = _read_with_memory(lists, by_part, have_other_values)
    if is_tuple or not _has_two_readings(lists, by_part, holds):
        return ListReading(holds)
    return ListReading(holds, _TWO_READINGS.format("samples" if holds is Holds.SAMPLES else "fields"))


# What is said.


def _has_two_readings(lists: Sequence[ListFacts], by_part: _Items, holds: Holds) -> bool:
    """Whether a list with as many items as samples in every part may hold something else than it is taken to."""
    origins = {facts.origin for facts in lists}
    if Origin.STEP not in origins:  # a collate_fn's list is meant to hold samples, unless its items cannot be samples
        return holds is Holds.EITHER and Origin.COLLATE_FN in origins
    if holds is Holds.SAMPLES:
        return _can_be_fields(lists, by_part)
    if holds is Holds.EITHER:
        return True
    items = _list_present(by_part)
    are_unlike_rows = not _are_alike(items) and all(item.has_rows for item in items)  # such as [output, labels]
    return not (are_unlike_rows or any(facts.was_fields for facts in lists))


def _can_be_fields(lists: Sequence[ListFacts], by_part: _Items) -> bool:
    """Whether the items at each position could be joined by rows, or could be constants, or were padded apart."""
    if len(set(map(len, by_part))) > 1 or any(facts.has_objects for facts in lists):
        return False
    items = _list_present(by_part)
    if all(item.has_rows for item in items):
        return True
    if not any(item.forms for item in items):
        return len({facts.values for facts in lists}) == 1
    by_position = [[item for item in field if item.kind is not None] for field in zip(*by_part, strict=True)]
    have_one_width = all(len(set(map(_describe_widths, field))) <= 1 for field in by_position)
    return have_one_width or (len(by_part[0]) > 1 and _are_even(by_part))


# How a list is joined.


def _read_with_memory(lists: Sequence[ListFacts], by_part: _Items, have_other_values: bool) -> Holds:
    """The reading of a list that has as many items as samples in every part. Earlier batches settle an open case."""
    holds = _read_items(by_part, have_other_values)
    is_one_part = all(facts is lists[0] for facts in lists)  # which a trial of the set-up repeats
    if lists[0].has_names and not (have_other_values or is_one_part):  # constants, such as the names of tasks
        holds = Holds.EITHER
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

    items = _list_present(by_part)
    has_tensors = any(item.forms for own in by_part for item in own)
    have_rows = all(item.has_rows for item in items)
    if not _are_alike(items) and (has_tensors or have_rows):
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
    widths = [tuple(map(_describe_widths, own)) for own in by_part]
    are_even = _are_even(by_part)
    if len(set(widths)) > 1:
        # Fields cannot be joined then. If each part has padded them by itself, the error about their shapes is due.
        return Holds.FIELDS if have_rows and are_even and samples > 1 else Holds.SAMPLES

    # Fields may have other rows than samples, such as tokens or nodes, but then mostly have as many within a part.
    is_ragged = not are_even if samples > 1 else any(own[0].forms != by_part[0][0].forms for own in by_part)
    if is_ragged and len(set(widths[0])) == 1 and not (_have_rows_by_sample(by_part) or _divide_samples(by_part)):
        return Holds.SAMPLES
    return Holds.EITHER


def _list_present(by_part: _Items) -> list[Item]:
    """The items of all parts that are neither empty nor None."""
    return [item for own in by_part for item in own if item.kind is not None]


def _are_alike(items: Sequence[Item]) -> bool:
    """Whether these items have one kind, as the samples of a dataset mostly do."""
    return len({item.kind for item in items}) <= 1


def _are_even(by_part: _Items) -> bool:
    """Whether the items within each part have the same shapes."""
    return all(item.forms == own[0].forms for own in by_part for item in own)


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


def _describe_widths(item: Item) -> tuple[object, ...]:
    """What the tensors of a field have in common on all workers."""
    return tuple((dtype, len(shape), shape[1:]) for dtype, shape in item.forms)
