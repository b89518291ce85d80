"""The length of a user's sampler, dataset or loader, which need not have one."""

from __future__ import annotations

from typing import Any


def find_length(source: Any) -> int | None:
    """`len(source)`, or None if it has no length.

    torch trains without asking for it, so libraries say "unknown" by any error, as PyG does by a ValueError.
    """
    try:
        return len(source)
    except Exception:
        return None
