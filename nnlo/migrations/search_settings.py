"""Converts the settings in the first line of a search's journal from version 0.14.0 or earlier."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

#: These entries told the rules of the releases apart.
_MARKS = {
    "synchronous_recipes",
    "keeps_options",
    "compiled_optimizer",
    "seeded_batches",
    "exact_val_batches",
    "growing_buffer",
}


def upgrade_settings(stored: Mapping[str, Any], current: Mapping[str, Any]) -> dict[str, Any]:
    """The `stored` settings in the form of the `current` settings, with which they are to be compared."""
    settings = {name: value for name, value in stored.items() if name not in _MARKS}
    # Version 0.7.0 stored no checksum of the sizes, but a list item by item, and other sequences as "range()".
    sizes = settings.get("training", {}).get("sample_sizes")
    is_old = isinstance(sizes, list) or (isinstance(sizes, str) and sizes.endswith(")"))
    if is_old and (checksum := current.get("training", {}).get("sample_sizes")):
        settings["training"] = settings["training"] | {"sample_sizes": checksum}
    return settings
