"""Decides whether a gathered list holds samples or fields. All workers see the same facts, and so decide alike."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from nnlo.tensors.gather.parts import Item, ListFacts, PerSample, are_alike

_SPELLINGS = "write a tuple for fields, or nnlo.PerSample(items) for an item for each sample"
#: More fields seldom differ in nothing but their rows. This decides what is said, never how a list is joined.
_FEW = 2


class ListReading(NamedTuple):
    """How a list is joined: item by item if it `holds_samples`, and else field by field. `doubt` is for a warning."""

    holds_samples: bool
    doubt: str = ""


_SAMPLES = ListReading(True)
_FIELDS = ListReading(False)
_MAY_BE_SAMPLES = ListReading(
    False, f"a gathered list has as many items as each part has samples, and nnlo takes them for fields: {_SPELLINGS}"
)
_MAY_BE_FIELDS = ListReading(
    True, f"a gathered list has as many items as each part has samples, and nnlo takes them for samples: {_SPELLINGS}"
)
_TUPLE = ListReading(
    False,
    "a gathered tuple has as many items as each part has samples, but a tuple holds fields: write "
    "nnlo.PerSample(items) for an item for each sample, or a dict for fields",
)
_STAYS = ListReading(
    False,
    "a gathered list of strings or numbers differs between the parts, but has no item for each sample, so it stays "
    "as it is: write nnlo.PerSample(items) to join it, or leave it out",
)


def read_list(lists: Sequence[ListFacts]) -> ListReading:
    """How to join a list or a tuple, of which each part or micro-batch that has samples gives its facts."""
    if all(facts.container is PerSample for facts in lists):
        return _SAMPLES
    have_other_values = len({facts.values for facts in lists}) > 1
    by_part = [facts.items for facts in lists if facts.items is not None]
    if len(by_part) < len(lists):
        return _STAYS if have_other_values else _FIELDS
    reading = _read_items(by_part, have_other_values)
    is_one_part = all(facts is lists[0] for facts in lists)  # which a trial of the set-up repeats
    if lists[0].has_names and not (have_other_values or is_one_part):  # constants, such as the names of tasks
        reading = _MAY_BE_SAMPLES
    if lists[0].container is tuple:
        has_tensors = any(item.forms for item in by_part[0])
        return _TUPLE if reading is _SAMPLES and (has_tensors or have_other_values) else _FIELDS

    was_fields = any(facts.was_fields for facts in lists)
    was_samples = any(facts.was_samples for facts in lists)
    is_settled = reading is _FIELDS or have_other_values or len(set(map(len, by_part))) > 1
    if was_fields != was_samples and (reading.doubt or not is_settled):
        return ListReading(was_samples)
    return reading


def _read_items(by_part: Sequence[list[Item]], have_other_values: bool) -> ListReading:
    """The reading of a list that has as many items as samples in every part, by this batch alone."""
    samples = len(by_part[0])
    if any(len(own) != samples for own in by_part):
        return _SAMPLES

    items = [item for own in by_part for item in own if item.kind is not None]
    has_tensors = any(item.forms for own in by_part for item in own)
    have_rows = all(item.has_rows for item in items)
    if not are_alike(items) and (has_tensors or have_rows):
        return _FIELDS
    if have_other_values and not (have_rows and samples > 1):
        return _SAMPLES
    if have_rows and any(item.has_lists for item in items):  # such as [predicted_boxes, true_boxes]
        return _MAY_BE_SAMPLES
    if not has_tensors:
        return _SAMPLES if items else _MAY_BE_SAMPLES
    return _read_shapes(by_part, have_rows)


def _read_shapes(by_part: Sequence[list[Item]], have_rows: bool) -> ListReading:
    """The reading of a list of like items with tensors. `have_rows` says that each has a row for each sample."""
    samples = len(by_part[0])
    widths = [tuple(map(_describe_widths, own)) for own in by_part]
    are_even = all(item.forms == own[0].forms for own in by_part for item in own)
    if len(set(widths)) > 1:
        # Fields cannot be joined then. If each part has padded them by itself, the error about their shapes is due.
        return _FIELDS if have_rows and are_even and samples > 1 else _SAMPLES

    # Fields may have other rows than samples, such as tokens or nodes, but then all have as many within a part.
    is_ragged = not are_even if samples > 1 else any(own[0].forms != by_part[0][0].forms for own in by_part)
    if is_ragged and len(set(widths[0])) == 1 and not (_have_rows_by_sample(by_part) or _divide_samples(by_part)):
        return _SAMPLES if samples > _FEW else _MAY_BE_FIELDS
    return _MAY_BE_SAMPLES


def _have_rows_by_sample(by_part: Sequence[list[Item]]) -> bool:
    """Whether each item could have a fixed number of rows for each sample, as a query with its four passages has."""
    forms = [[item.forms for item in own] for own in by_part]
    rows = [shape[0] if shape else 0 for item in forms[0] for _, shape in item]
    return all(own == forms[0] for own in forms) and all(count and not count % len(forms[0]) for count in rows)


def _divide_samples(by_part: Sequence[list[Item]]) -> bool:
    """Whether the items are tensors that have a row for each sample between them, as the rows of each class have."""
    if not all(item.is_tensor and item.forms[0][1] for own in by_part for item in own):
        return False
    return all(sum(shape[0] for item in own for _, shape in item.forms) == len(own) for own in by_part)


def _describe_widths(item: Item) -> tuple[object, ...]:
    """What the tensors of a field have in common on all workers."""
    return tuple((dtype, len(shape), shape[1:]) for dtype, shape in item.forms)
