"""The dict of inputs that a user's `load_data` returns. nnlo reads and shuffles a list, and names it in each batch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from nnlo.errors import DataError
from nnlo.tensors.structure import LABEL_NAMES, find_label_key


def list_inputs(file: str, loaded: Any) -> tuple[Any, tuple[str, ...]]:
    """Replace a dict of inputs by the list of its arrays, sorted by key so that the lists of all files agree.

    Returns what `load_data` has `loaded` with that list, and the keys in the order of the dict; no keys without a dict.

    Raises:
        DataError: If a key is no string, or a single dict has no labels.
    """
    if isinstance(loaded, Mapping):
        label_key = find_label_key(loaded)
        if label_key is None:
            raise DataError(
                f"{file}: load_data() gives a dict without labels: return (inputs, labels), or give the labels one of "
                f"the keys {', '.join(LABEL_NAMES)}"
            )
        loaded = {key: value for key, value in loaded.items() if key != label_key}, loaded[label_key]
    if not (isinstance(loaded, (tuple, list)) and loaded and isinstance(loaded[0], Mapping)):
        return loaded, ()
    inputs, *others = loaded
    for key in inputs:
        if not isinstance(key, str):
            raise DataError(f"{file}: load_data() gives an input with the key {key!r}: name the inputs by strings")
    return ([inputs[key] for key in sorted(inputs)], *others), tuple(inputs)


def name_inputs(x: Any, keys: Sequence[str]) -> Any:
    """The inverse of `list_inputs`: a dict with its keys in this order. Without keys, `x` stays as it is."""
    if not keys:
        return x
    by_key = dict(zip(sorted(keys), x, strict=True))
    return {key: by_key[key] for key in keys}


def require_same_keys(file: str, keys: Sequence[str], other_file: str, other_keys: Sequence[str]) -> None:
    """Raises DataError unless the inputs of two files have the same keys, in whatever order."""
    if set(keys) != set(other_keys):
        raise DataError(
            f"{file}: has {_describe_keys(keys)}, while {other_file} has {_describe_keys(other_keys)}: "
            "let load_data() return the same keys for all files"
        )


def _describe_keys(keys: Sequence[str]) -> str:
    return f"the inputs {', '.join(keys)}" if keys else "inputs that are no dict"
