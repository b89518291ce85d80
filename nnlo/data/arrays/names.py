"""Compares the names that two sets of data give to their columns, their dimensions and the values along these.

A model knows its inputs only by position. If the validation data have the columns (y, x) and the training data (x, y),
no shape differs, and the result is wrong all the same. So nnlo keeps the names of the training data as `DataNames`.
These consist of JSON values, since ranks exchange them and the provenance of weights stores them.

Columns are put in order. A validation, an evaluation, a prediction or a further training that finds the training's
columns in another order reads them in the training's order (`find_trained_order`). This holds for tables, for columns
that an option picks, for the blocks of a pandas store, and for the fields of a compound dataset that a user's function
gets.

Other differences are reported (`find_difference`). A coordinate, which is the values along a dimension, differs if it
has the same values in another order, is sorted in another direction, or has other texts. Other numbers in the same
direction are no difference, and neither is another name for the dimension of the samples.

The names are compared as they are stored, even if the user's `load_data`, or a function from a model file's
`get_features()` or `get_labels()`, transforms an array. Files that are read alike are refused if they have the same
dimensions, or the same values of a coordinate, in different orders (`find_transposed`): only a `load_data` could tell
such files apart.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias, TypedDict

import numpy as np

#: The most names or values that a message lists.
_LISTED = 12


class Coordinate(TypedDict):
    """A summary of the values along a dimension, such as the latitudes, of which there may be millions."""

    #: Some of the values, for a message.
    text: str
    #: A digest of the values in their order.
    digest: str
    #: A digest of the sorted values.
    sorted_digest: str
    #: "ascending", "descending" or "unsorted" for numbers, and "names" for texts.
    kind: str


class ArrayNames(TypedDict, total=False):
    """The names that one array has."""

    #: The columns of a table, in the order in which they are stacked.
    columns: list[str]
    #: The fields of a compound dataset that a function of the user's gets.
    fields: list[str]
    #: The names of the dimensions, beginning with the dimension of the samples.
    dimensions: list[str]
    #: The coordinates by the names of their dimensions. The dimension of the samples is left out.
    coordinates: dict[str, Coordinate]


#: The names of each array of a sample, under its key in a dict, the name of its column, or else its position.
DataNames: TypeAlias = dict[str, ArrayNames]
#: The key of the first input of the model, unless the inputs are a dict.
FIRST_INPUT = "0"


class Difference(NamedTuple):
    """A difference between the names of two sets of data.

    Attributes:
        message: Gives both versions, and says what to do.
        is_reordered: Whether the same names are in another order. Other names may well stand for the same things.
    """

    message: str
    is_reordered: bool


def name_dimensions(dimensions: Sequence[str], coordinates: Mapping[str, Any]) -> ArrayNames:
    """Return the names of an array; empty if its samples are single numbers, or if no dimension has a name.

    Args:
        dimensions: The name of each dimension, beginning with the dimension of the samples.
        coordinates: The values along a dimension, for each dimension that has such values.
    """
    if len(dimensions) < 2 or not any(dimensions):
        return {}
    summaries = {name: _summarize(coordinates[name][:]) for name in dimensions[1:] if name in coordinates}
    return {"dimensions": list(dimensions), "coordinates": summaries}


def _summarize(stored: Any) -> Coordinate:
    values = np.asarray(stored)
    is_numeric = values.dtype.kind in "biuf"
    if is_numeric or values.dtype.kind in "mM":
        values = values.ravel()
        kind = "unsorted"
        if (values[1:] > values[:-1]).all():
            kind = "ascending"
        elif (values[1:] < values[:-1]).all():
            kind = "descending"
    else:
        kind = "names"
        values = np.array([_decode(value) for value in values], dtype=str)
    if is_numeric:
        values = values.astype(np.float32)  # the same grid may be stored in single or double precision
    return Coordinate(text=_list(values), digest=_digest(values), sorted_digest=_digest(np.sort(values)), kind=kind)


def _decode(value: Any) -> str:
    if isinstance(value, np.ndarray):  # netCDF's classic model stores a text as a row of characters
        return "".join(map(_decode, value))
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _digest(values: Any) -> str:
    return hashlib.sha256(values.tobytes()).hexdigest()[:16]


def _list(items: Any) -> str:
    if len(items) > _LISTED:
        items = [*items[: _LISTED // 2], "...", *items[-_LISTED // 2 :]]
    return f"({', '.join(map(str, items))})"


def _have_same_names(columns: Sequence[str], known: Sequence[str]) -> bool:
    """Whether `columns` are the `known` names, in any order.

    The names 0, 1, 2 and so on do not count as names, since pandas gives them to the columns of any array.
    """
    are_positions = list(columns) == [str(position) for position in range(len(columns))]
    return sorted(columns) == sorted(known) and not are_positions


def find_order(columns: Sequence[str], wanted: Sequence[str]) -> list[int]:
    """Return the position in `columns` of each `wanted` name; 0, 1, 2 and so on if the lists have other names."""
    if not _have_same_names(columns, wanted):
        return list(range(len(columns)))
    positions: defaultdict[str, deque[int]] = defaultdict(deque)  # a name may occur twice
    for position, name in enumerate(columns):
        positions[name].append(position)
    return [positions[name].popleft() for name in wanted]


def find_trained_order(known: DataNames, key: str, columns: Sequence[str] = ()) -> Sequence[str]:
    """Return the columns or fields of an array in the order of the training; empty if the training had no such names.

    Args:
        known: The names of the training data.
        key: The key of the array in `known`.
        columns: The array's own columns. If only another array in `known` has these columns, its order is returned,
            since a table has another key in a dict than in a file.
    """
    orders = [names.get("columns") or names.get("fields", []) for names in (known.get(key, {}), *known.values())]
    return next((order for order in orders if columns and _have_same_names(columns, order)), orders[0])


def find_labels_key(known: DataNames) -> str:
    """Return the key of the labels in `known`, if they have named columns or fields. Labels follow all inputs."""
    tables = [int(key) for key, names in known.items() if key.isdecimal() and names.keys() & {"columns", "fields"}]
    return str(max([1, *tables]))


def has_other_order(names: DataNames, known: DataNames) -> bool:
    """Whether an array in `names` has the same columns or fields as an array in `known`, but in another order."""
    for key, own in names.items():
        columns = own.get("columns") or own.get("fields", [])
        wanted = find_trained_order(known, key, columns)
        if columns != wanted and _have_same_names(columns, wanted):
            return True
    return False


def find_difference(names: DataNames, known: DataNames, subject: str, source: str) -> Difference | None:
    """Compare the names of two sets of data, for each array that has names in both sets.

    Args:
        names: The names to check. The message calls their data `subject`.
        known: The names to match. The message calls their data `source`.

    Returns:
        The first difference that is only another order, or else the first difference of any kind; None if all agree.
    """
    differences = []
    for key, own in names.items():
        for what, own_text, other_text, fix, is_reordered in _compare(own, known.get(key, {})):
            finding = f"{subject}: the {what} are {own_text}, but {other_text} in {source}"
            message = f"{finding}: they are matched by position: if that is wrong, {fix}"
            differences.append(Difference(message, is_reordered))
    return max(differences, key=lambda difference: difference.is_reordered, default=None)


def find_transposed(files: Sequence[tuple[str, DataNames]], known: DataNames, source: str) -> str:
    """Return a message on the first file that has the `known` dimensions or coordinate values in another order.

    The message calls the data of `known` the `source`. It is empty if there is no such file.
    """
    for file, names in files:
        for key, own in names.items():
            dimensions, wanted = own.get("dimensions", []), known.get(key, {}).get("dimensions", [])
            if all(dimensions + wanted) and _is_transposed(dimensions, wanted):
                finding = f"{file}: the dimensions are {_list(dimensions)}, but {_list(wanted)} in {source}"
                return f"{finding}: store them in one order, or transpose them in the load_data() of an H5Data"
            for name, coordinate in own.get("coordinates", {}).items():
                other = known.get(key, {}).get("coordinates", {}).get(name, coordinate)
                if coordinate["digest"] != other["digest"] and coordinate["sorted_digest"] == other["sorted_digest"]:
                    finding = f"{file}: the values of {name} are {coordinate['text']}, but {other['text']} in {source}"
                    return f"{finding}: store them in one order, or sort them in the load_data() of an H5Data"
    return ""


def _is_transposed(dimensions: list[str], known: list[str]) -> bool:
    """Whether the same dimensions are in another order. The samples' dimension may have another name in each set."""
    return dimensions[1:] != known[1:] and any(sorted(dimensions[first:]) == sorted(known[first:]) for first in (0, 1))


def _compare(own: ArrayNames, other: ArrayNames) -> Iterator[tuple[str, str, str, str, bool]]:
    """Yield what differs, both versions, the fix, and whether only the order differs."""
    columns = own.get("columns", [])
    other_columns = other.get("columns", [])
    if columns and other_columns and columns != other_columns and len(columns + other_columns) > 2:
        fix = "pick the same columns in the same order (--feature-columns, --label-columns)"
        yield "columns", _list(columns), _list(other_columns), fix, _have_same_names(columns, other_columns)
    dimensions = own.get("dimensions", [])
    other_dimensions = other.get("dimensions", [])
    if dimensions and other_dimensions and dimensions[1:] != other_dimensions[1:]:
        is_reordered = _is_transposed(dimensions, other_dimensions)
        fix = "give both the same dimensions in the same order (xarray has transpose for that)"
        yield "dimensions", _list(dimensions), _list(other_dimensions), fix, is_reordered
    for name, coordinate in own.get("coordinates", {}).items():
        known = other.get("coordinates", {}).get(name, coordinate)
        if coordinate["digest"] == known["digest"]:
            continue
        is_reordered = coordinate["sorted_digest"] == known["sorted_digest"]
        # Other numbers in the same direction are ordinary: they stand for another region.
        if is_reordered or coordinate["kind"] != known["kind"] or known["kind"] == "names":
            fix = "give both the same order (xarray has sortby for that)"
            yield f"values of {name}", coordinate["text"], known["text"], fix, is_reordered
