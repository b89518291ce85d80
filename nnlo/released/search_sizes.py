"""The `sample_sizes` in the journal of a search of version 0.7.0."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def keep_stored_sizes(options: dict[str, Any], settings: Mapping[str, Any] | None) -> dict[str, Any]:
    """The `options` to compare with a journal's `settings`; with the stored sizes if those have no checksum.

    That version stored a list item by item, and other sequences by their class, as "range()".
    """
    stored = (settings or {}).get("training", {}).get("sample_sizes")
    is_old = isinstance(stored, list) or (isinstance(stored, str) and stored.endswith(")"))
    return options | {"sample_sizes": stored} if is_old and "sample_sizes" in options else options
